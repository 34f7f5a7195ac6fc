from flask import Flask, abort, request
from tasks import app, count_words

from cronoq import TaskUnknownError, new_key
from cronoq.errors import InvalidRequestError

web = Flask(__name__)


@web.post("/counts")
def create():
    task = app.blocking.submit(count_words.options(key=new_key()), request.args["text"])
    return {"url": f"/counts/{task.key}"}, 202


@web.get("/counts/<key>")
def show(key):
    try:
        task = app.blocking.client.get(key)
    except TaskUnknownError, InvalidRequestError:
        abort(404)
    if task.kind != count_words.kind:
        abort(404)
    words = app.blocking.client.result(task) if task.status == "succeeded" else None
    return {"status": task.status.name.lower(), "words": words}
