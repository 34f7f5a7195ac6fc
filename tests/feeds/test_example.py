"""The example of docs/logs.md, in a browser."""

import asyncio
import re
import sys
from pathlib import Path

from tests.console.conftest import browser, browser_path  # noqa: F401 (fixtures)

EXAMPLE = Path(__file__).parents[2] / "examples" / "live_answer.py"
RECORD = """
window.appended = "";
new MutationObserver((changes) => {
  for (const change of changes)
    if (!change.removedNodes.length) appended += change.addedNodes[0].textContent;
}).observe(document.querySelector("#answer"), { childList: true });
"""


async def test_the_page_shows_the_answer_word_by_word(edge, web, browser):  # noqa: F811
    """The words add up to the output, a reload finds it again, and the logger is captured."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, EXAMPLE, str(edge.server.address), "0", stderr=asyncio.subprocess.PIPE
    )
    try:
        said = (await process.stderr.readuntil(b"(Press")).decode()
        page = await browser.new_page()
        await page.goto(re.search(r"running on (http://\S+)", said)[1])
        await page.evaluate(RECORD)
        await page.get_by_label("Question").fill("<b>Why?</b>")
        await page.get_by_role("button").click()
        finished = page.locator("#answer[aria-busy=false]:not(:empty)")
        text = await finished.text_content()
        assert text.startswith("You asked: <b>Why?</b> This answer")
        assert await page.evaluate("appended") == text
        await page.reload()
        assert await finished.text_content() == text
        log = await web.get(f"/v1/task-by-key/log?key=answer-{page.url.partition('#')[2]}")
        assert log.json()["entries"][0]["text"].endswith(f"answered with {len(text)} characters")
    finally:
        process.terminate()
        await process.communicate()
