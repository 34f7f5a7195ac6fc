import os

from celery.schedules import crontab
from kombu import Queue

broker_url = result_backend = os.getenv("REDIS_URL", "redis://127.0.0.1:6379/0")
accept_content = ["json", "pickle"]
timezone = "Europe/Berlin"

task_queues = [Queue("celery", routing_key="celery"), Queue("mail", routing_key="mail")]
task_routes = {"proj.tasks.send_mail": {"queue": "mail"}}
task_track_started = True

worker_concurrency = 2
worker_max_tasks_per_child = 30
worker_max_memory_per_child = 200_000  # kilobytes

beat_schedule = {
    "heartbeat": {"task": "proj.tasks.note", "schedule": 2.0, "args": ["heartbeat"]},
    "report on the first Monday": {
        "task": "proj.tasks.send_mail",
        "schedule": crontab(minute=30, hour=7, day_of_month="1-7", day_of_week="mon"),
        "args": ["team@example.com"],
    },
}
