"""Starts a cronoq server, a worker and the site: `python run.py [PORT]`."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys

import django
from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command

from cronoq.testing import find_server

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
call_command("migrate", verbosity=0)
admin, _ = get_user_model().objects.get_or_create(
    username="admin", is_staff=True, is_superuser=True
)
admin.set_password(password := secrets.token_hex(8))
admin.save()
print(f"Log in to /admin/ as admin with the password {password}", flush=True)

addresses = ["--grpc-addr", settings.QUEUE_ADDRESS, "--http-addr", settings.CONSOLE_ADDRESS]
commands = [
    [find_server(), "--store", "sqlite:queue.sqlite3", *addresses],
    [sys.executable, "manage.py", "cronoq_worker"],
    [sys.executable, "manage.py", "runserver", *sys.argv[1:]],
]
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
    for command in commands:
        process = stack.enter_context(subprocess.Popen(command, cwd=settings.BASE_DIR))
        stack.callback(process.terminate)
    os.wait()
