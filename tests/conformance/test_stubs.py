"""`proto/stubs.py` generates stubs that work outside the checkout.

Java's are compiled and run in test_new_language.py.
"""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf import descriptor_pb2
from grpc_reflection.v1alpha import reflection_pb2

from tests.api.conftest import serving

ROOT = Path(__file__).resolve().parents[2]

PYTHON_CLIENT = """
import sys
import cronoq  # the SDK and the stubs can share a process
import grpc
from cronoq_v1 import task_pb2, tasks_pb2, tasks_pb2_grpc

with grpc.insecure_channel(sys.argv[1]) as channel:
    request = tasks_pb2.SubmitRequest(task=task_pb2.TaskSpec(kind="invoice"))
    print(tasks_pb2_grpc.TasksStub(channel).Submit(request).id)
"""

GO_CLIENT = """package shop

import "example.com/shop/pb"

var _, _ = pb.NewTasksClient, pb.SubmitRequest{Task: &pb.TaskSpec{Kind: "invoice"}}
"""


def _run(folder, *command, status=0):
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done


def _stubs(folder, *arguments, status=0):
    return _run(folder, sys.executable, ROOT / "proto/stubs.py", *arguments, status=status)


async def test_python_stubs_submit_a_task(tmp_path):
    """Against a real server."""
    (tmp_path / "client.py").write_text(PYTHON_CLIENT)
    _stubs(tmp_path, "python", ".")
    async with serving() as edge:
        command = (sys.executable, "client.py", str(edge.server.address))
        done = await asyncio.to_thread(_run, tmp_path, *command)
        assert await edge.status(int(done.stdout))


@pytest.mark.long
def test_go_stubs_compile_under_the_given_import_path(tmp_path):
    """The package is named after the folder."""
    _stubs(tmp_path, "go", "pb", "--go-package", "example.com/shop/pb")
    for name in ("go.mod", "go.sum"):
        shutil.copy(ROOT / "sdk-go" / name, tmp_path)
    (tmp_path / "shop.go").write_text(GO_CLIENT)
    _run(tmp_path, "go", "mod", "edit", "-module=example.com/shop")
    _run(tmp_path, "go", "build", "./...")


@pytest.mark.long
def test_typescript_stubs_compile(tmp_path):
    """In strict mode."""
    _stubs(tmp_path, "typescript", "gen")
    modules = ROOT / "sdk-typescript/node_modules"
    if not (modules / "typescript-7").exists():  # The long campaign may be the first to need them.
        _run(modules.parent, "npm", "ci", "--no-audit", "--no-fund")
    (tmp_path / "node_modules").symlink_to(modules)
    files = sorted(tmp_path.glob("gen/cronoq/v1/*.ts"))
    assert files
    options = ("--strict", "--noEmit", "--skipLibCheck", "--module", "nodenext", "--types", "node")
    _run(tmp_path, "node", "node_modules/typescript-7/bin/tsc", *options, *files)


@pytest.mark.parametrize(
    ("language", "file", "declaration"),
    [
        ("rust", "cronoq.v1.tonic.rs", "pub struct TasksClient"),
        ("kotlin", "io/github/cronoq/v1/TasksProtoGrpcKt.kt", "class TasksCoroutineStub"),
        ("csharp", "TasksGrpc.cs", "namespace Cronoq.V1"),
        ("ruby", "cronoq/v1/tasks_services_pb.rb", "rpc :Submit, ::Cronoq::V1::SubmitRequest"),
    ],
)
@pytest.mark.long
def test_other_languages_get_service__stubs(tmp_path, language, file, declaration):
    """These are generated here, but not compiled."""
    _stubs(tmp_path, language, ".")
    assert declaration in (tmp_path / file).read_text()


def test_go_needs_an_import_path(tmp_path):
    """Nothing is written without it."""
    assert "--go-package is required" in _stubs(tmp_path, "go", "pb", status=2).stderr
    assert not (tmp_path / "pb").exists()


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
@pytest.mark.parametrize(("name", "stem"), [("ErrorReason", "errors"), ("Tasks.Submit", "tasks")])
async def test_reflection_describes_error_reasons_and_methods(version, name, stem):
    """No service imports errors.proto."""
    async with serving() as edge:
        method = edge.channel.stream_stream(
            f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
            request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
            response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
        )
        symbol = f"cronoq.v1.{name}"
        request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=symbol)
        (answer,) = [answer async for answer in method(iter([request]))]
    file, *_imports = answer.file_descriptor_response.file_descriptor_proto
    assert descriptor_pb2.FileDescriptorProto.FromString(file).name == f"cronoq/v1/{stem}.proto"
