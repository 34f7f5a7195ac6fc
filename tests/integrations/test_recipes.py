"""The recipes in examples/ that docs/outbox.md and docs/web-frameworks.md show."""

import contextlib
import json
import os
import shutil

import asyncpg
import httpx
import pytest

from cronoq import Client, TaskFilter
from cronoq_server.outbox.schema import install_sql
from tests.integrations.environments import ROOT, background, page_with, python_with, run
from tests.ports import free_port

EXAMPLES = ROOT / "examples"
ODD_KEY = r"café\tom"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A copy of examples/node with its packages and the SDK."""
    place = tmp_path_factory.mktemp("node")
    project = shutil.copytree(EXAMPLES / "node", place / "project")
    run("npm", "ci", "--prefer-offline", "--no-audit", "--no-fund", cwd=project)
    run(ROOT / "conformance/participants/build_typescript.sh", place)
    (project / "node_modules/cronoq").symlink_to(place / "sdk-typescript")
    return project


@pytest.fixture
def places_order(env, client):
    """Runs a program, and checks that its key names the task of its order."""

    def check(*command, cwd):
        order, key = run(*command, cwd=cwd, env=env).split()
        spec = client.detail(key).spec
        assert (spec.kind, json.loads(spec.payload)) == ("invoice", {"order": int(order)})

    return check


def test_sqlalchemy(places_order):
    """With psycopg."""
    places_order(python_with("newest"), "order_sqlalchemy.py", cwd=EXAMPLES / "python")


@pytest.mark.long
def test_pgx(places_order):
    """In Go."""
    places_order("go", "run", ".", cwd=EXAMPLES / "pgx")


async def keeps_the_key(cluster, *command, query=""):
    """Checks that a program stores and prints `ODD_KEY` in each kind of database encoding."""
    admin, keys = await asyncpg.connect(cluster.url), {}
    for name in "latin1", "euc_jp", "sql_ascii", "utf8":
        if not await admin.fetchval("SELECT 1 FROM pg_database WHERE datname = $1", name):
            await admin.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING '{name}'")
        database = await asyncpg.connect(cluster.url, database=name)
        await database.execute(f"CREATE TABLE orders (id serial, item text); {install_sql()}")
        url = f"{cluster.tcp_url.rpartition('/')[0]}/{name}{query}"
        _, key = run(*command, env=os.environ | {"DATABASE_URL": url}).split(maxsplit=1)
        keys[name] = key.strip(), await database.fetchval("SELECT key FROM cronoq_outbox.tasks")
        await database.execute("DROP TABLE orders; DROP SCHEMA cronoq_outbox CASCADE")
        await database.close()
    await admin.close()
    assert keys == dict.fromkeys(keys, (ODD_KEY, ODD_KEY))


@pytest.mark.long
async def test_pgx_keeps_a_key_in_any_encoding(cluster, tmp_path):
    """The driver sends UTF-8 without saying so, and PostgreSQL assumes the database's encoding."""
    source = (EXAMPLES / "pgx/main.go").read_text().replace("Kind:", f"Key: `{ODD_KEY}`, Kind:")
    (tmp_path / "main.go").write_text(source, "utf-8")
    run("go", "build", "-o", tmp_path / "order", tmp_path / "main.go", cwd=EXAMPLES / "pgx")
    await keeps_the_key(cluster, tmp_path / "order", query="?default_query_exec_mode=exec")
    await keeps_the_key(cluster, tmp_path / "order")


@pytest.mark.long
async def test_node_postgres_keeps_a_key_in_any_encoding(cluster, node):
    """The session has the database's encoding, as one of `pg.native` does."""
    begin = "SELECT set_config('client_encoding', getdatabaseencoding(), false); BEGIN"
    source = (node / "order-pg.mjs").read_text().replace("BEGIN", begin)
    (node / "key.mjs").write_text(source.replace("kind:", f"key: {ODD_KEY!r}, kind:"), "utf-8")
    await keeps_the_key(cluster, "node", node / "key.mjs")


def test_node_postgres(places_order, node):
    """In JavaScript."""
    places_order("node", "order-pg.mjs", cwd=node)


@pytest.mark.long
def test_sqlx(places_order):
    """In Rust."""
    places_order("cargo", "run", "-q", "--locked", cwd=EXAMPLES / "sqlx")


async def test_sql_and_trigger(cluster, client):
    """An insert submits its task."""
    database = await asyncpg.connect(cluster.url)
    await database.execute((EXAMPLES / "outbox.sql").read_text())
    order = await database.fetchval("INSERT INTO orders (item) VALUES ('tea') RETURNING id")
    await database.close()
    assert json.loads(client.detail(f"invoice-{order}").spec.payload) == {"order": order}
    assert [task.status for task in client.list(TaskFilter(kinds=["reindex"]))] == ["scheduled"]


async def counts_words(*commands, cwd, env):
    """Starts the processes of a recipe, uses its two routes, and stops it by SIGTERM."""
    port = str(free_port())
    env = env | dict.fromkeys(("PORT", "UVICORN_PORT", "FLASK_RUN_PORT"), port)
    web = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False)
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(background(*one, cwd=cwd, env=env)) for one in commands]
        async with web:
            assert (await page_with(web, "/counts/nobody")).status_code == 404
            assert (await web.get("/counts/" + "k" * 5000)).status_code == 404
            async with Client(env["CRONOQ_ENDPOINT"]) as client:
                await client.submit("invoice", key="invoice-7")
            assert (await web.get("/counts/invoice-7")).status_code == 404
            posted = await web.post("/counts", params={"text": "one two three"})
            assert posted.status_code == 202
            assert (await page_with(web, posted.json()["url"], "succeeded")).json()["words"] == 3
        for process in processes:
            process.terminate()
            process.wait(60)


async def test_fastapi(env):
    """The worker runs in the web process."""
    uvicorn = python_with("newest"), "-m", "uvicorn", "web_fastapi:web"
    await counts_words(uvicorn, cwd=EXAMPLES / "python", env=env)


async def test_flask(env):
    """The worker is a process of its own."""
    python = python_with("newest")
    flask = python, "-m", "flask", "--app", "web_flask", "run"
    await counts_words(flask, (python, "tasks.py"), cwd=EXAMPLES / "python", env=env)


@pytest.mark.long
async def test_express(env, node):
    """The worker runs in the web process."""
    await counts_words(("node", "web-express.mjs"), cwd=node, env=env)
