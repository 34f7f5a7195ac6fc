"""A web page that shows a model's answer as it is written: worker and web backend in one process.

Run it beside a server:

pip install fastapi uvicorn
python examples/live_answer.py [ENDPOINT [PORT]]
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI, Header
from fastapi.responses import FileResponse, StreamingResponse

import cronoq

endpoint = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7070"
port = int(sys.argv[2]) if len(sys.argv) > 2 else 8000
app = cronoq.App(endpoint, slots=100)
log = logging.getLogger("answers")


async def model(question: str) -> AsyncIterator[str]:
    """Stands in for a language model: put your provider's streaming call here."""
    text = (
        f"You asked: {question} This answer comes from a worker, one word at a time. "
        "Reload the page while it is being written, and it goes on where it was."
    )
    for word in text.split():
        await asyncio.sleep(0.08)
        yield f"{word} "


# docs: handler
@app.task
async def answer(question: str, attempt: cronoq.Attempt) -> str:
    """Emits each token, and returns the whole text as the task's output."""
    text = ""
    async for token in model(question):
        text += token
        await attempt.emit(token)
    log.info("answered with %d characters", len(text))
    return text
    # docs: end


# docs: events
async def events(key: str, after: str) -> AsyncIterator[str]:
    """The chunks as server-sent events, then the output: it is complete whatever was missed."""
    try:
        async for chunk in app.client.follow(key, str, after=after):
            piece = json.dumps({"first": chunk.first, "text": chunk.value})
            yield f"id: {chunk.position}\ndata: {piece}\n\n"
        text = await app.client.result(key, str)
    except cronoq.CronoqError as error:
        log.warning("no answer: %s", error)
        text = "There is no answer. Please ask again."
    yield f"event: end\ndata: {json.dumps(text)}\n\n"
    # docs: end


web = FastAPI(lifespan=app.worker_lifespan)


@web.get("/")
async def page() -> FileResponse:
    """The page."""
    return FileResponse(Path(__file__).with_suffix(".html"))


@web.post("/answers")
async def ask(question: Annotated[str, Body(embed=True, max_length=2000)]) -> str:
    """Submits a question under a name that, unlike a task id, nobody else can guess."""
    name = secrets.token_hex(16)
    await answer.options(key=f"answer-{name}").submit(question)
    return name


@web.get("/answers/{name}")
async def follow(name: str, last_event_id: Annotated[str, Header()] = "") -> StreamingResponse:
    """Streams an answer; a browser that reconnects says where it was."""
    return StreamingResponse(
        events(f"answer-{name}", last_event_id),
        media_type="text/event-stream",
        headers={"cache-control": "no-store", "x-accel-buffering": "no"},
    )


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    # docs: capture
    logging.getLogger().addHandler(cronoq.LogHandler())
    # docs: end
    uvicorn.run(web, port=port, ws="none")
