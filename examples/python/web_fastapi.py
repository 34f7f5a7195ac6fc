from fastapi import FastAPI, HTTPException
from tasks import app, count_words

from cronoq import TaskUnknownError, new_key
from cronoq.errors import InvalidRequestError

web = FastAPI(lifespan=app.worker_lifespan)


@web.post("/counts", status_code=202)
async def create(text: str):
    task = await count_words.options(key=new_key()).submit(text)
    return {"url": f"/counts/{task.key}"}


@web.get("/counts/{key}")
async def show(key: str):
    try:
        task = await app.client.get(key)
    except TaskUnknownError, InvalidRequestError:
        raise HTTPException(404) from None
    if task.kind != count_words.kind:
        raise HTTPException(404)
    words = await app.client.result(task) if task.status == "succeeded" else None
    return {"status": task.status.name.lower(), "words": words}
