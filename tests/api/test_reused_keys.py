"""A tenant learns nothing of a task that has reused the key of one of its parents."""

from __future__ import annotations

from tests.api.conftest import serving
from tests.api.web import browsing

TOKENS = "".join(
    f"[[auth.tokens]]\ntoken = '{name * 16}'\nrole = 'client'\ntenant = '{name}'\n" for name in "ab"
)


async def test_a_parent_stays_gone_when_another_tenant_takes_its_key() -> None:
    """The child's details and its redrive, with the warning, stay as they were."""
    async with (
        serving(TOKENS) as edge,
        browsing(edge, authorization="Bearer " + "a" * 16) as own,
        browsing(edge, authorization="Bearer " + "b" * 16) as other,
    ):

        async def answers() -> tuple[object, object]:
            detail = await own.get("/v1/task-by-key/detail?key=child")
            preview = await own.post("/v1/task-by-key/redrive?key=child", json={"dry_run": True})
            return detail.json()["parents"], preview.json().get("warnings")

        await own.post("/v1/tasks", json={"key": "source"})
        await own.post("/v1/tasks", json={"key": "child", "deps": [{"key": "source"}]})
        await own.post("/v1/task-by-key/cancel?key=source")
        await own.delete("/v1/task-by-key?key=source")
        before = await answers()
        assert all(before)

        assert (await other.post("/v1/tasks", json={"key": "source"})).status_code == 201
        assert await answers() == before
        await other.post("/v1/task-by-key/cancel?key=source")
        assert await answers() == before
