import os

from celery import Celery

app = Celery("proj", include=["proj.tasks"])
app.config_from_object(os.getenv("PROJ_SETTINGS", "proj.settings"))
