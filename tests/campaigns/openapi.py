"""Generates clients from a server's OpenAPI document, compiles them, and submits and reads a task.

./justw campaign openapi [java] [typescript]
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import httpx

from tests.processes import running_server
from tools.check_text import ROOT

GENERATOR = "org.openapitools:openapi-generator-cli:7.27.0"
MAVEN = ("mvn", "--batch-mode", "--quiet")
DEPENDENCIES = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0"
CONFIG = '[server]\ngrpc_addr = "127.0.0.1:0"\n'
EXPECTED = "invoice ready 5 2 cancelled"
"""What each program prints: a task's kind, status and payload, how many it cancelled, its end."""

JAVA = """
import java.nio.file.Files;
import java.util.List;
import java.util.Map;
import org.openapitools.client.ApiClient;
import org.openapitools.client.api.TasksApi;
import org.openapitools.client.model.*;

public class Shop {
  public static void main(String[] args) throws Exception {
    var client = new ApiClient();
    client.updateBaseUri(args[0]);
    var tasks = new TasksApi(client);
    var order = new NewTask().kind("invoice").payload(Map.of("cents", 5));
    String id = tasks.submitTask(order, null, null, null, null, null).getId();
    Task task = tasks.getTask(id);
    var payload = (Map<?, ?>) tasks.getTaskDetail(id, null).getSpec().getPayload();
    var filter = new TaskFilter().kinds(List.of("invoice"));
    var cancel = new BulkOrder().action(BulkOrder.ActionEnum.CANCEL).filter(filter);
    var text = new NewTask().kind("invoice").payloadText("5");
    tasks.submitTask(text, null, null, null, null, null);
    var changed = tasks.changeTasks(cancel).getChanged();
    var ended = Files.readString(tasks.waitForTasks(new WaitOrder().ids(List.of(id))).toPath());
    System.out.printf("%s %s %s %s %s%n", task.getKind(), task.getStatus(), payload.get("cents"),
        changed, ended.contains("cancelled") ? "cancelled" : ended);
  }
}
"""

TYPESCRIPT = """
import { Configuration, TasksApi } from "./index";

async function main(): Promise<void> {
  const tasks = new TasksApi(new Configuration({ basePath: process.argv[2] }));
  const { id } = await tasks.submitTask({ newTask: { kind: "invoice", payload: { cents: 5 } } });
  if (id === null) throw new Error("the task was not admitted");
  const task = await tasks.getTask({ id });
  const { spec } = await tasks.getTaskDetail({ id });
  const bulkOrder = { action: "cancel" as const, filter: { kinds: ["invoice"] } };
  await tasks.submitTask({ newTask: { kind: "invoice", payloadText: "5" } });
  const { changed } = await tasks.changeTasks({ bulkOrder });
  const ended = await (await tasks.waitForTasks({ waitOrder: { ids: [id] } })).text();
  const end = ended.includes("cancelled") ? "cancelled" : ended;
  console.log(`${task.kind} ${task.status} ${spec?.payload.cents} ${changed} ${end}`);
}

void main();
"""


def run(folder: Path, *command: str | Path) -> str:
    """Runs a command and returns its output; a failure ends the campaign."""
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout


def generate(folder: Path, *options: str) -> None:
    """Generates a client of the folder's openapi.json into that folder."""
    run(folder, *MAVEN, f"{DEPENDENCIES}:copy", f"-Dartifact={GENERATOR}", "-DoutputDirectory=.")
    (jar,) = folder.glob("openapi-generator-cli-*.jar")
    run(
        folder,
        "java",
        "-XX:TieredStopAtLevel=1",
        "-jar",
        jar,
        "generate",
        "-i",
        "openapi.json",
        *options,
    )


def java(folder: Path, url: str) -> str:
    """Builds the Java client with its own pom.xml, and returns what the program prints."""
    generate(folder, "-g", "java", "--library", "native")
    (folder / "src/main/java/Shop.java").write_text(JAVA)
    run(folder, *MAVEN, "compile", f"{DEPENDENCIES}:copy-dependencies")
    classes = os.pathsep.join(("target/classes", "target/dependency/*"))
    return run(folder, "java", "-cp", classes, "Shop", url)


def typescript(folder: Path, url: str) -> str:
    """Compiles the TypeScript client in strict mode, and returns what the program prints."""
    generate(folder, "-g", "typescript-fetch")
    sdk = ROOT / "sdk-typescript"
    if not (sdk / "node_modules/typescript-7").is_dir():
        run(sdk, "npm", "ci", "--no-audit", "--no-fund")
    (folder / "node_modules").symlink_to(sdk / "node_modules")
    (folder / "shop.ts").write_text(TYPESCRIPT)
    options = ("--strict", "--skipLibCheck", "--module", "nodenext", "--types", "node")
    run(folder, "node", "node_modules/typescript-7/bin/tsc", *options, "shop.ts")
    return run(folder, "node", "shop.js", url)


def main(arguments: Sequence[str]) -> int:
    """Runs the campaign and returns 1 if a client read something else than it submitted."""
    clients = {"java": java, "typescript": typescript}
    parser = argparse.ArgumentParser(prog="openapi", description=__doc__)
    parser.add_argument("languages", nargs="*", choices=clients)
    failed = False
    for name in parser.parse_args(arguments).languages or clients:
        with running_server(CONFIG) as server, tempfile.TemporaryDirectory() as folder:
            url = f"http://127.0.0.1:{server.http_port}"
            document = httpx.get(f"{url}/openapi.json", timeout=60).raise_for_status()
            Path(folder, "openapi.json").write_bytes(document.content)
            printed = clients[name](Path(folder), url).strip()
        print(f"{name}: ok" if printed == EXPECTED else f"{name}: {printed!r}, not {EXPECTED!r}")
        failed |= printed != EXPECTED
    return int(failed)
