"""The console shows the server's state, performs actions, and never executes user content."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import httpx
import pytest
from playwright.async_api import expect

from cronoq_server import config
from cronoq_server._proto import admin_pb2, kinds_pb2, task_pb2
from tests.api.conftest import ANY_PORT
from tests.api.test_listings import put
from tests.console.conftest import Visit

EVIL = '"><img src=x onerror="window.ran=1"><script>window.ran=1</script>${7*7}'
CONFIG = """
[[pools]]
name = "default"
[[pools]]
name = "llm"
[[resources]]
name = "gpu"
permits = 3
[[resources]]
name = "api"
kind = "token_bucket"
rate = 5.0
burst = 10
"""
TOKENS = """
[[auth.tokens]]
token = "administrators-token-0001"
role = "admin"
name = "ann"
[[auth.tokens]]
token = "client-token-for-pool-llm"
role = "client"
pools = ["llm"]
[[auth.tokens]]
token = "metrics-token-for-charts"
role = "metrics"
"""
PLACES = [
    ("", "Overview"),
    ("tasks", "Tasks"),
    ("schedules?open=evil&pool=default", "Schedule"),
    ("pool?name=default", "Pool"),
    ("kinds", "Kinds"),
    ("history", "History"),
    ("tenants", "Tenants"),
    ("workers", "Workers"),
    ("resources", "Resources"),
    ("servers", "Servers"),
]


async def evil_tasks(visit: Visit) -> dict[str, int]:
    """Tasks whose every text tries to run: one that failed, one that succeeded, one that waits."""
    edge = visit.edge
    fields: dict[str, Any] = {
        "key": EVIL, "kind": EVIL, "tags": {EVIL: EVIL}, "payload": EVIL.encode(),
        "content_type": "text/html", "resources": {"gpu": 1},
        "trace_context": {"traceparent": EVIL},
    }  # fmt: skip
    parent = await edge.submit(**fields)
    child = await edge.submit(
        kind="child",
        payload=EVIL.encode(),
        pool="llm",
        deps=[task_pb2.Dep(target=task_pb2.TaskRef(id=parent))],
    )
    broken = await edge.submit(kind="broken", tenant="acme", labels={"zone": EVIL})
    worker = await edge.worker(slots=1, worker_name=EVIL, sdk=EVIL, labels={"zone": EVIL})
    (lease,) = await worker.leases(1)
    await worker.complete(1, lease, output=EVIL.encode())
    (lease,) = await worker.leases(1)
    reports = {"reports": {"number": 2, "reports": [{"fail": {
        "lease": lease.lease, "message": EVIL, "permanent": True}}]}}  # fmt: skip
    await worker.say(**reports)
    await worker.receipt(2)
    template = task_pb2.TaskSpec(kind=EVIL, payload=EVIL.encode())
    await edge.admin.AddRecurring(
        admin_pb2.RecurringRequest(name="evil", cron="30 2 * * *", tz="Europe/Berlin",
                                   template=template)
    )  # fmt: skip
    return {"parent": parent, "child": child, "broken": broken}


@pytest.mark.parametrize("scheme", ["light", pytest.param("dark", marks=pytest.mark.long)])
async def test_no_text_runs_and_no_page_has_barriers(
    visit: Callable[..., Any], axe: str, scheme: str
) -> None:
    """Every field that users control is shown as text, on every page, in both themes."""
    tab: Visit = await visit(CONFIG, color_scheme=scheme)
    tasks = await evil_tasks(tab)
    await tab.edge.admin.DeclareKinds(
        kinds_pb2.DeclareKindsRequest(pool="default", kinds=[{"name": EVIL, "description": EVIL}])
    )
    titles = {"parent": "onerror", "child": "child", "broken": "broken"}
    places = [*PLACES, *((f"task/{tasks[name]}", title) for name, title in titles.items())]
    for place, heading in places:
        await tab.go(place, heading)
        if place not in ("tenants", "resources", "servers"):
            await expect(tab.page.locator("main")).to_contain_text("onerror")
        assert not await tab.barriers(axe), place
        assert await tab.page.evaluate("window.ran") is None, place
    assert not tab.complaints


async def test_characters_that_reorder_text_are_shown_as_escapes(visit: Callable[..., Any]) -> None:
    """Links keep the real name."""
    tab: Visit = await visit()
    name = "invoice\u202efdp.exe"
    task = await tab.edge.submit(kind=name, key=name, tags={"a": name}, payload=name.encode())
    for place, heading in (("tasks", "Tasks"), (f"task/{task}", "invoice")):
        await tab.go(place, heading)
        await expect(tab.page.locator("main")).to_contain_text("a=invoice\\u202efdp.exe")
        assert "\u202e" not in await tab.page.locator("main").inner_text() + await tab.page.title()
    await tab.page.get_by_role("link", name="invoice\\u202efdp.exe", exact=True).click()
    await tab.page.get_by_role("link", name="Its tasks").click()
    await expect(tab.page.get_by_title(str(task))).to_be_visible()


async def test_an_interval_schedule_shows_its_interval(visit: Callable[..., Any]) -> None:
    """It has no expression to show."""
    tab: Visit = await visit()
    request = admin_pb2.RecurringRequest(name="sync", every_s=5400, template={"kind": "sync"})
    await tab.edge.admin.PutRecurring(request)
    await tab.go("schedules", "Schedules")
    await expect(tab.page.locator("td[data-label=When]")).to_have_text("every 90 min")
    assert not tab.complaints


async def test_a_backfill_reads_dates_in_the_zone_of_its_schedule(
    visit: Callable[..., Any],
) -> None:
    """The clocks in Auckland went back at 03:00 on that day."""
    tab: Visit = await visit()
    request = admin_pb2.RecurringRequest(
        name="sync", cron="0 0,9 * * *", tz="Pacific/Auckland", template={"kind": "sync"}
    )
    await tab.edge.admin.PutRecurring(request)
    await tab.go("schedules?open=sync", "Schedule sync")
    await tab.page.get_by_label("Backfill from").fill("2023-04-02T00:00")
    await tab.page.get_by_label("to (in Pacific/Auckland)").fill("2023-04-02T09:01")
    await tab.page.get_by_role("button", name="Count…").click()
    await expect(tab.page.get_by_text("2 would be created")).to_be_visible()
    assert not tab.complaints


async def test_a_backfill_from_a_skipped_time_has_its_occurrence(visit: Callable[..., Any]) -> None:
    """It is due at 03:00."""
    tab: Visit = await visit()
    request = admin_pb2.RecurringRequest(
        name="sync", cron="30 2 * * *", tz="Europe/Berlin", template={"kind": "sync"}
    )
    await tab.edge.admin.PutRecurring(request)
    await tab.go("schedules?open=sync", "Schedule sync")
    await tab.page.get_by_label("Backfill from").fill("2023-03-26T02:30")
    await tab.page.get_by_label("to (in Europe/Berlin)").fill("2023-03-27T02:30")
    await tab.page.get_by_role("button", name="Count…").click()
    await expect(tab.page.get_by_text("1 would be created")).to_be_visible()


async def test_schedules_are_paged_and_searched(visit: Callable[..., Any]) -> None:
    """The page holds no more than the server lists at once."""
    tab: Visit = await visit("[limits]\nmax_list = 2\n")
    for name in ("first", "second", "third"):
        await put(tab.edge, name)
    names = tab.page.locator("td[data-label=Name]")
    await tab.go("schedules", "Schedules")
    await expect(names).to_have_text(["first", "second"])
    await tab.page.get_by_role("link", name="Next page").click()
    await expect(names).to_have_text(["third"])
    await tab.page.get_by_role("searchbox").fill("SEC")
    await tab.page.get_by_role("button", name="Search").click()
    await expect(names).to_have_text(["second"])
    assert not tab.complaints


async def test_a_schedule_is_found_behind_names_that_contain_its_own(visit) -> None:
    """They fill the first page of the search."""
    tab: Visit = await visit("[limits]\nmax_list = 2\n")
    for name in ("a-report", "b-report", "report"):
        await put(tab.edge, name)
    await tab.go("schedules?open=report", "Schedule report")
    await expect(tab.page.locator("td[data-label=Name]")).to_have_text(["report"])
    assert not tab.complaints


async def test_a_task_is_found_by_its_status_and_put_back(visit: Callable[..., Any]) -> None:
    """Filter, open, retry: what an operator does at night."""
    tab: Visit = await visit(CONFIG)
    tasks = await evil_tasks(tab)
    await tab.go("tasks", "Tasks")
    await tab.page.get_by_role("button", name="Filters").click()
    await tab.page.get_by_label("failed").check()
    await tab.page.get_by_role("button", name="Search").click()
    rows = tab.page.locator("tbody tr")
    await expect(rows).to_have_count(1)
    await tab.page.get_by_title(str(tasks["broken"])).click()
    await tab.page.get_by_role("button", name="Redrive").click()
    await expect(tab.page.locator("h1 .badge")).to_have_text(re.compile("ready|running"))
    assert await tab.edge.status(tasks["broken"]) in (3, 4)


async def test_what_was_counted_is_all_that_a_bulk_call_changes(visit: Callable[..., Any]) -> None:
    """Whoever looks for something else meanwhile has to have that counted first."""
    tab: Visit = await visit()
    kept = await tab.edge.submit(kind="kept")
    await tab.edge.submit(kind="old")
    await tab.go("tasks?kind=old", "Tasks")
    await tab.page.get_by_role("button", name="Cancel all").click()
    await expect(tab.page.get_by_text("1 task found")).to_be_visible()
    await tab.page.evaluate("location.hash = '#/tasks'")
    await expect(tab.page.get_by_title(str(kept))).to_be_visible()
    await expect(tab.page.get_by_text("task found")).to_be_hidden()
    await expect(tab.page.get_by_role("button", name="Cancel 1 task")).to_have_count(0)


async def test_what_is_asked_about_one_task_is_not_done_to_another(
    visit: Callable[..., Any],
) -> None:
    """The question goes with its page, and so does what the page told of its task."""
    tab: Visit = await visit()
    first, second = [await tab.edge.submit(kind=kind) for kind in ("first", "second")]
    await tab.go(f"task/{first}", "first")
    await tab.page.evaluate(f"location.hash = '#/task/{second}'")
    await tab.page.get_by_role("heading", name="second").wait_for()
    await tab.page.get_by_role("button", name="Cancel").click()
    await expect(tab.page.get_by_role("dialog")).to_be_visible()
    await tab.page.go_back()
    await tab.page.get_by_role("heading", name="first").wait_for()
    await expect(tab.page.get_by_role("dialog")).to_be_hidden()


async def test_bulk_counts_before_it_changes(visit: Callable[..., Any]) -> None:
    """The number is shown first; nothing changes before it is confirmed."""
    tab: Visit = await visit(CONFIG)
    ids = [await tab.edge.submit(kind="old", pool="llm") for _ in range(7)]
    other = await tab.edge.submit(kind="new", pool="llm")
    await tab.go("tasks?kind=old", "Tasks")
    await tab.page.get_by_role("button", name="Cancel all").click()
    await expect(tab.page.get_by_role("status")).to_contain_text("7 tasks found")
    assert {await tab.edge.status(task_id) for task_id in ids} == {3}
    await tab.page.get_by_role("button", name="Cancel 7 tasks").click()
    await expect(tab.page.get_by_role("status")).to_contain_text("7 of 7 tasks cancelled")
    assert {await tab.edge.status(task_id) for task_id in ids} == {9}
    assert await tab.edge.status(other) == 3


async def test_pools_schedules_and_resources_are_worked_with(visit: Callable[..., Any]) -> None:
    """Pause a pool, run a schedule now, resize a semaphore; the server has it each time."""
    tab: Visit = await visit(CONFIG)
    await evil_tasks(tab)
    page, admin = tab.page, tab.edge.admin
    await tab.go("", "Overview")
    row = page.get_by_role("table", name="Pools").get_by_role("row").filter(has_text="llm")
    await row.get_by_role("button", name="Pause").click()
    await page.get_by_role("dialog").get_by_role("button", name="Pause").click()
    await expect(row).to_contain_text("paused")
    pools = (await admin.ListPools(task_pb2.Empty())).pools
    assert {pool.name: pool.paused for pool in pools} == {"default": False, "llm": True}
    await tab.go("schedules?open=evil&pool=default", "Schedule")
    await expect(page.locator("ol li")).to_have_count(6)
    await page.get_by_role("button", name="Run now").click()
    await page.get_by_role("dialog").get_by_role("button", name="Run now").click()
    await expect(page.get_by_role("link", name="was created")).to_be_visible()
    await tab.go("resources", "Resources")
    await page.get_by_role("row").filter(has_text="gpu").get_by_role("button").first.click()
    await page.get_by_role("spinbutton", name="permits").fill("5")
    await page.get_by_role("dialog").get_by_role("button", name="Resize").click()
    await expect(page.get_by_role("row").filter(has_text="gpu")).to_contain_text("resized")
    resources = (await admin.ListResources(task_pb2.Empty())).resources
    assert {one.name: one.permits for one in resources}["gpu"] == 5


async def test_a_visitor_logs_in_and_sees_what_the_role_allows(visit: Callable[..., Any]) -> None:
    """A wrong token is refused with a reason; a client finds no operators' pages."""
    tab: Visit = await visit(CONFIG + TOKENS)
    page = tab.page
    await page.goto(f"http://{tab.edge.server.http_address}/")
    await page.get_by_label("Token").fill("no-such-token-anywhere")
    await page.get_by_role("button", name="Log in").click()
    await expect(page.get_by_role("alert")).to_contain_text("does not accept this token")
    seen = {}
    for token in (
        "administrators-token-0001", "client-token-for-pool-llm", "metrics-token-for-charts",
    ):  # fmt: skip
        await page.get_by_label("Token").fill(token)
        await page.get_by_role("button", name="Log in").click()
        await page.get_by_role("navigation").wait_for()
        seen[token.split("-")[0]] = (
            await page.get_by_role("navigation").get_by_role("link").all_inner_texts()
        )
        await page.get_by_role("button", name="Log out").click()
        await page.get_by_label("Token").wait_for()
    assert seen["administrators"] == [
        "Overview", "Tasks", "Kinds", "History", "Tenants", "Schedules", "Workers", "Resources",
        "Servers",
    ]  # fmt: skip
    assert seen["client"] == ["Tasks", "Kinds", "History", "Servers"]
    assert seen["metrics"] == [
        "Overview",
        "History",
        "Tenants",
        "Schedules",
        "Workers",
        "Resources",
        "Servers",
    ]


async def test_a_viewer_sees_tasks_without_contents_or_actions(visit: Callable[..., Any]) -> None:
    """Every page loads without a refused request."""
    tab: Visit = await visit(CONFIG)
    page, edge = tab.page, tab.edge
    task_id = await edge.submit(key="order-7", payload=b"card-4111")
    worker = await edge.worker()
    await worker.complete(1, *await worker.leases(1), output=b"card-4111")
    await worker.receipt(1)
    await edge.admin.PutRecurring(
        admin_pb2.RecurringRequest(name="evil", cron="@yearly", template=task_pb2.TaskSpec())
    )
    viewer = "[[auth.tokens]]\ntoken = 'token-of-the-viewer'\nrole = 'viewer'\nhide_contents = true"
    edge.server.reload(config.parse(ANY_PORT + CONFIG + viewer))
    await page.goto(f"http://{edge.server.http_address}/")
    await page.get_by_label("Token").fill("token-of-the-viewer")
    await page.get_by_role("button", name="Log in").click()
    await page.get_by_role("navigation").wait_for()
    tab.complaints.clear()
    actions = page.get_by_role("button", name=re.compile("Redrive|Cancel|Delete|Pause|Run|Resize"))
    for place, heading in PLACES:
        await tab.go(place, heading)
        if place.startswith("schedules"):
            await page.get_by_role("heading", name="Next occurrences").wait_for()
        if place == "tasks":
            await page.get_by_title(str(task_id)).wait_for()
        await expect(actions.or_(page.get_by_role("checkbox"))).to_have_count(0)
    await tab.go(f"task/{task_id}", "order-7")
    await expect(page.get_by_role("main")).to_contain_text("order-7")
    await expect(page.get_by_role("main")).to_contain_text("hides payloads")
    await expect(page.get_by_role("main")).not_to_contain_text("card-4111")
    await expect(actions).to_have_count(0)
    assert tab.complaints == []


async def test_the_keyboard_is_enough(visit: Callable[..., Any]) -> None:
    """`g` and a letter goes to a page, `/` to its first field, Tab first to the content."""
    tab: Visit = await visit(CONFIG)
    await tab.go("", "Overview")
    await tab.page.keyboard.press("g")
    await tab.page.keyboard.press("t")
    await tab.page.get_by_role("heading", name="Tasks", level=1).wait_for()
    await tab.page.keyboard.press("/")
    await expect(tab.page.get_by_role("searchbox")).to_be_focused()


async def test_keys_work_as_soon_as_the_page_appears(visit: Callable[..., Any]) -> None:
    """Neither the keys nor the change of address are lost before the first paint."""
    tab: Visit = await visit(CONFIG)
    await tab.page.add_init_script("""
        new MutationObserver((_, observer) => {
          if (!document.querySelector("nav")) return;
          observer.disconnect();
          for (const key of "gt")
            document.body.dispatchEvent(new KeyboardEvent("keydown", { key, bubbles: true }));
        }).observe(document, { childList: true, subtree: true });
    """)
    await tab.go("", "Tasks")
    assert tab.page.url.endswith("#/tasks")


async def test_the_files_come_with_a_strict_policy_and_without_a_credential(
    visit: Callable[..., Any],
) -> None:
    """Only this server's own scripts may run; a copy that is still good is not sent again."""
    tab: Visit = await visit(CONFIG + TOKENS)
    base = f"http://{tab.edge.server.http_address}"
    async with httpx.AsyncClient(base_url=base) as client:
        home = await client.get("/")
        policy = home.headers["content-security-policy"]
        assert home.status_code == 200
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        again = await client.get("/", headers={"if-none-match": home.headers["etag"]})
        assert (again.status_code, again.content) == (304, b"")
        for name in ("main.js", "lib/preact.js", "pages/task.js", "console.css"):
            assert (await client.get(f"/console/{name}")).status_code == 200
        for path in ("/console/../app.py", "/console/%2e%2e/pages.py", "/console/nothing.js"):
            assert (await client.get(path)).status_code in (401, 404)
        for path in ("/console-data/server", "/console-data/history"):
            assert (await client.get(path)).status_code == 401
        ann = {"authorization": "Bearer administrators-token-0001"}
        for after in ("x", "-1", "9" * 30, "9" * 5000):
            wrong = await client.get(f"/console-data/history?after={after}", headers=ann)
            assert wrong.status_code == 400
            assert wrong.json()["error"]["field"] == "after"


async def test_no_page_is_wider_than_a_phone(visit: Callable[..., Any]) -> None:
    """Tables scroll within their frames; nothing else moves sideways."""
    tab: Visit = await visit(CONFIG, viewport={"width": 390, "height": 844})
    tasks = await evil_tasks(tab)
    for place, heading in [
        *PLACES,
        (f"task/{tasks['child']}", "child"),
        (f"task/{tasks['parent']}", "onerror"),
    ]:
        await tab.go(place, heading)
        if place in ("", "tasks", "workers", "resources"):
            await tab.page.locator("tbody tr").first.wait_for()
        width = await tab.page.evaluate("document.documentElement.scrollWidth")
        assert width <= 390, place
