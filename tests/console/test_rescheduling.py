"""Running waiting tasks now from the console."""

from __future__ import annotations

from playwright.async_api import expect

from cronoq import Client, Priority, TaskSpec
from tests.api.webhooks.receiver import reserved_port
from tests.api.webhooks.servers import clock_of_today, eventually, pool
from tests.cli.test_cli import Terminal
from tests.figures.past import Scene, clock_at


async def test_tasks_run_now_from_their_page_by_selection_and_by_filter(visit):
    """What cannot be moved is counted first, and a refusal is shown in its dialog."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        late = await client.submit_batch([TaskSpec("mail", delay=3600)] * 4)
        child = await client.submit(TaskSpec("mail", deps=[late[0].id]))
        await tab.open_task(late[0].id)
        await page.get_by_role("button", name="Run now").click()
        await expect(page.locator("h1 .badge")).to_have_text("ready")

        await tab.go("tasks?kind=mail", "Tasks")
        dialog = page.get_by_role("dialog")
        for task in (late[1], child):
            await page.get_by_label(f"Select task {task.id}").press("Space")
        await page.get_by_role("button", name="Run 1 now").click()
        await dialog.get_by_role("button", name="Run 1 task now").click()
        await expect(dialog).to_contain_text("1 of 1 task rescheduled")
        await dialog.get_by_role("button", name="Close").click()
        await expect(dialog).to_be_hidden()

        await page.get_by_role("button", name="Run all now").click()
        await expect(dialog).to_contain_text("2 tasks found")
        await expect(dialog.get_by_role("button", name="Reschedule 0 tasks")).to_be_disabled()
        await dialog.get_by_label("Include scheduled and blocked tasks").check()
        await expect(dialog).to_contain_text("1 cannot be moved: they wait for a dependency")
        await dialog.get_by_role("button", name="Reschedule 2 tasks").click()
        await expect(dialog).to_contain_text("2 of 5 tasks rescheduled")
        assert [task.status.name async for task in client.list()] == ["READY"] * 4 + ["BLOCKED"]

        await tab.open_task(child.id)
        await page.get_by_role("button", name="Reschedule…").click()
        await dialog.get_by_label("Start").select_option("Now")
        await dialog.get_by_role("button", name="Apply").click()
        await expect(dialog).to_contain_text("only its priority can be changed")
        await dialog.get_by_label("Start").select_option("As it is")
        await dialog.get_by_label("Priority").select_option("high")
        await dialog.get_by_role("button", name="Apply").click()
        await expect(dialog).to_be_hidden()
        assert (await client.get(child)).priority is Priority.HIGH


async def test_the_dialog_stays_modal_when_its_buttons_go(visit):
    """The render moves it, which takes it out of the top layer."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit(TaskSpec("mail", delay=3600))
        await tab.open_task(task.id)
        await tab.page.get_by_role("button", name="Reschedule…").click()
        await expect(tab.page.locator("dialog:modal")).to_be_visible()
        await client.cancel(task.id)
        await expect(tab.page.locator("h1 .badge")).to_have_text("cancelled")
        await expect(tab.page.locator("dialog:modal")).to_be_visible()


async def test_a_replaced_start_is_not_shown_as_the_current_one(visit):
    """The spec keeps the start that a reschedule has replaced."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        for spec in (TaskSpec("mail", delay=3600), TaskSpec("mail", start_in=3600)):
            task = await client.submit(spec)
            await client.reschedule(task.id)
            await tab.open_task(task.id)
            name = "Not before" if spec.delay else "Fixed start"
            await expect(tab.page.locator(f"dt:text-is('{name}') + dd")).to_contain_text(
                "originally"
            )
        await expect(tab.page.locator("dt:text-is('If late') + dd")).to_contain_text("originally")


async def test_running_now_names_a_webhook_that_is_down(visit):
    """Its tasks go on waiting."""
    with reserved_port() as port:
        tab = await visit(pool(f"http://127.0.0.1:{port.getsockname()[1]}/"), clock_of_today())
        async with Client(str(tab.edge.server.address)) as client:
            task = await client.submit("mail")
            await eventually(lambda: client.get(task), lambda info: info.message)
        await tab.go("tasks?kind=mail", "Tasks")
        await tab.page.get_by_role("button", name="Run all now").click()
        await expect(tab.page.get_by_role("dialog")).to_contain_text("until its webhook is up")


async def test_the_others_that_failed_like_a_retry_can_run_now(visit):
    """They include retries that are due already, and ended tasks, which stay as they are."""
    clock = clock_at()
    tab = await visit("", clock)
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with Client(str(tab.edge.server.address)) as client:
        scene = Scene(tab.edge, client, clock)
        await scene.fail("HTTP 429", "mail")
        await client.submit_batch([TaskSpec("mail")] * 2)
        due, later = await scene.run(2, message="HTTP 429", retry_after_s=3600)
        await client.pause_pool("default")
        await client.reschedule(due)
        for task in (due, later):
            await tab.open_task(task)
            await page.get_by_role("link", name="Others that failed like this").click()
            await expect(page.get_by_label("Select task")).to_have_count(3)
        await page.get_by_role("button", name="Run all now").click()
        await expect(dialog).to_contain_text("2 tasks found")
        await dialog.get_by_role("button", name="Reschedule 1 task").click()
        await expect(dialog).to_contain_text("1 of 2 tasks rescheduled")
        assert [task.status.name async for task in client.list()] == ["FAILED", "READY", "READY"]


async def test_a_cancelled_task_is_not_said_to_have_failed(visit):
    """Its link leads to the tasks that ended for the same reason."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit("mail")
        await client.cancel(task.id)
    await tab.open_task(task.id)
    await tab.page.get_by_role("link", name="Others that ended like this").click()
    await expect(tab.page.get_by_label("Select task")).to_have_count(1)


async def test_a_dropped_expiry_is_not_shown_as_the_current_one(visit):
    """The spec keeps the expiry that a redrive has dropped."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit(TaskSpec("mail", expires_in=0))
        await client.wait(task.id)
        await client.redrive(task.id)
        await tab.open_task(task.id)
        await expect(tab.page.locator("dt:text-is('Must start by') + dd")).to_contain_text(
            "originally"
        )


async def test_the_pending_tab_runs_later_tasks_only_on_request(visit):
    """It is where one looks for retries, and it also lists next week's reminders."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    await tab.edge.submit(delay_s=3600)
    await tab.go("tasks?status=blocked&status=scheduled&status=ready&status=retrying", "Tasks")
    await page.get_by_role("button", name="Run all now").click()
    await expect(dialog).to_contain_text("0 tasks found")
    await dialog.get_by_label("Include scheduled and blocked tasks").check()
    await expect(dialog).to_contain_text("1 task found")


async def test_an_awaited_key_is_not_said_to_be_forgotten(visit, capsys):
    """Neither on the task's page nor by the command."""
    tab = await visit("[[pools]]\nname = 'default'\nawait_unknown_dependencies_s = 3600\n")
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit("mail", deps=["invoice-7"])
    await tab.open_task(task.id)
    await expect(tab.page.get_by_label("Parents and children")).to_contain_text("key not found")
    assert "not submitted yet" in await Terminal(tab.edge, capsys).type(
        "get", str(task.id), "--detail"
    )
