"""Calls the HTTP API of release 0.3.0. Frozen: see ../test_programs.py."""

import asyncio
import http.client
import json
import os

import cronoq

TOKEN = os.environ["CRONOQ_TOKEN"]


def send(route, body=None, token=TOKEN):
    connection = http.client.HTTPConnection(os.environ["QUEUE_HTTP"], timeout=60)
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    connection.request(*route.split(), body and json.dumps(body), headers)
    return connection.getresponse()


def has(found, wanted):
    """Objects may have gained fields."""
    if isinstance(wanted, dict):
        return all(name in found and has(found[name], value) for name, value in wanted.items())
    if isinstance(wanted, list):
        return len(found) == len(wanted) and all(map(has, found, wanted))
    return found == wanted


def call(route, body=None, code=200, token=TOKEN, **wanted):
    response = send(route, body, token)
    found = json.loads(response.read() or "{}")
    assert response.status == code and has(found, wanted), (route, response.status, found)
    return found


def tasks():
    spec = {
        "kind": "upper", "payload_text": '"x"', "content_type": "application/json", "key": "a",
        "priority": "high", "tags": {"t": "1"}, "resources": {"db": 1}, "timeout_s": 30,
        "retry": {"max_attempts": 5},
    }
    task = call("POST /v1/tasks", spec, 201, duplicate=False)["id"]
    call("POST /v1/tasks?wait=true", spec, id=task, duplicate=True, result={"status": "succeeded"})
    for route in (f"GET /v1/tasks/{task}%s", "GET /v1/task-by-key%s?key=a"):
        call(route % "/wait", id=task, status="succeeded", output="X")
        call(route % "", id=task, priority="high", max_attempts=5, tags={"t": "1"})
        call(route % "/detail", spec={"kind": "upper", "timeout_s": 30})
        assert call(route % "/output") == "X"
    assert b"succeeded" in send("POST /v1/waits", {"ids": [task], "timeout_s": 30}).read()
    event = next(line for line in send(f"GET /v1/watch?id={task}") if b'"status"' in line)
    assert has(json.loads(event.removeprefix(b"data:")), {"id": task, "status": "succeeded"})
    call("GET /v1/tasks?status=succeeded&kind=upper&limit=5", tasks=[{"id": task}])
    batch = [{"pool": "idle", "key": "b", "deps": [{"key": "a", "cond": "on_complete"}]}]
    idle = call("POST /v1/batches", {"tasks": batch})["tasks"][0]["id"]
    for route in (f"POST /v1/tasks/{idle}/%s", "POST /v1/task-by-key/%s?key=b"):
        call(route % "cancel", cancelled=True)
        call(route % "retry", retried=True)
    call("POST /v1/bulk", {"action": "cancel", "filter": {"pools": ["idle"]}}, changed=1)
    call(f"DELETE /v1/tasks/{idle}", deleted=True)
    call("DELETE /v1/task-by-key?key=a", deleted=True)
    call(f"GET /v1/tasks/{idle}", code=404, error={"reason": "task_unknown"})
    call("POST /v1/tasks", {"timeout_s": -1}, 400, error={"reason": "invalid_field"})
    call("POST /v1/tasks", {"pool": "idle"}, 403, "client-token-of-the-released-programs")
    call("GET /v1/tasks", code=401, token="wrong")


def operations():
    schedule = {"cron": "@yearly", "tz": "UTC", "overlap": "allow", "template": {"pool": "idle"}}
    call("PUT /v1/schedules/s", schedule, 204)
    upcoming = call("GET /v1/schedules/s/next?count=2")
    assert upcoming == call("POST /v1/schedules-preview", {"cron": "@yearly", "count": 2})
    assert call("POST /v1/schedules/s/trigger", code=201)["task_id"].isdigit()
    span = {"from_unix_ns": str(16 * 10**17), "to_unix_ns": str(17 * 10**17), "dry_run": True}
    call("POST /v1/schedules/s/backfill", span, created=3)
    call("POST /v1/schedules/s/pause", code=204)
    call("GET /v1/schedules", schedules=[{"name": "s", "paused": True}])
    call("POST /v1/schedules/s/resume", code=204)
    call("GET /v1/schedules/s", schedule={"paused": False})
    call("DELETE /v1/schedules/s", removed=True)
    call("POST /v1/pools/idle/pause", code=204)
    call("GET /v1/pools", pools=[{"name": "default"}, {"name": "idle", "paused": True}])
    call("POST /v1/pools/idle/resume", code=204)
    call("PUT /v1/resources/db", {"permits": 5}, permits=5)
    call("GET /v1/resources", resources=[{"name": "db", "permits": 5}, {"name": "mail"}])
    call("GET /v1/workers", workers=[{"pool": "default", "slots": 2}])
    call("GET /v1/snapshot", totals={"succeeded": 1})
    for path in ("/healthz", "/readyz", "/metrics", "/openapi.json"):
        assert send(f"GET {path}").status == 200


async def main():
    worker = cronoq.Worker(endpoint=os.environ["CRONOQ_ENDPOINT"], token=TOKEN, slots=2)
    worker.handler("upper")(lambda text: text.upper())
    async with worker:
        await asyncio.to_thread(tasks)
        await asyncio.to_thread(operations)


asyncio.run(main())
print("done")
