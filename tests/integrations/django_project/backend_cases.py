"""The backend through Django's interface, against a real server and `cronoq_worker`.

`test_django.py` runs this with unittest, once for each version of Django.
"""

# ruff: noqa: D102, E402, PT027 - names say it; Django is set up first; there is no pytest here

import asyncio
import contextlib
import os
import py_compile
import subprocess
import sys
import tempfile
import time
import unittest
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

import django

django.setup()

from django import forms
from django.conf import settings
from django.core import checks
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import (
    DataError,
    IntegrityError,
    InternalError,
    OperationalError,
    connection,
    connections,
    transaction,
)
from django.db.backends.postgresql.psycopg_any import is_psycopg3
from django.test import TestCase, override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from django.utils import autoreload, timezone, translation
from django.utils.module_loading import import_string
from shop import added, tasks

from cronoq import (
    JsonCodec,
    MsgpackCodec,
    Priority,
    RetryPolicy,
    ScheduleSpec,
    TaskFailedError,
    TaskFilter,
    TaskSpec,
    TaskStatus,
    TransformingCodec,
    ZlibTransform,
)
from cronoq.django import Backend, _connections, _reloading
from cronoq.django._tasks_api import exceptions, task_backends
from cronoq.django._transactions import Pending
from cronoq.django._worker import DjangoWorkers
from cronoq.errors import (
    CronoqError,
    InvalidFieldError,
    TooLargeError,
    UnavailableError,
    WaitTimeoutError,
)

client = task_backends["default"].client


@contextlib.contextmanager
def worker(*options, **env):
    """Runs the command, which must end without error."""
    slots = [] if "--processes=1" in options else ["--slots=1"]
    command = [sys.executable, "-m", "django", "cronoq_worker", *slots, *options]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=os.environ | env
    ) as process:
        try:
            assert process.stdout.readline().startswith("Serving queue")
            yield process
        finally:
            process.terminate()
            try:
                process.wait(60)
            finally:
                process.kill()
    assert process.returncode == 0


def setUpModule():
    """One worker serves the default queue."""
    unittest.enterModuleContext(worker("--queue=default", "--no-reload"))


def finished(result):
    """The result once its task has ended."""
    client.wait(result.id, timeout=60)
    result.refresh()
    return result


def eventually(condition):
    """Polls until it holds."""
    give_up_at = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < give_up_at
        time.sleep(0.01)


def signals_of(key):
    """What the worker of the default queue has announced of a task."""
    return finished(tasks.signals_of.enqueue(key)).return_value


@contextlib.contextmanager
def without_autocommit(alias):
    """Manual transaction management."""
    transaction.set_autocommit(False, alias)
    try:
        yield connections[alias]
    finally:
        transaction.set_autocommit(True, alias)


def is_sleeping(alias):
    """Whether PostgreSQL runs a `pg_sleep` whose column has this name."""
    with connection.cursor() as cursor:
        query = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE %s"
        cursor.execute(query, [f"% AS {alias}"])
        return bool(cursor.fetchall())


class Case(unittest.TestCase):
    """All cases share a server, on which one that failed or was killed may have left tasks."""

    def setUp(self):
        unfinished = [status for status in TaskStatus if not status.is_terminal]
        for task in client.list(TaskFilter(statuses=unfinished)):
            client.cancel(task.id, force=True)


class ThroughOutbox(Case):
    """What every backend must do."""

    alias = "default"

    def using(self, task, **options):
        return task.using(backend=self.alias, **options)

    def idle(self, task, *args, **options):
        result = self.using(task, queue_name="idle", **options).enqueue(*args)
        self.addCleanup(client.cancel, result.id)
        return result

    def test_a_waiting_result_reads_back_equal(self):
        result = self.idle(tasks.echo, (1, "%s\0ü"), priority=7)
        assert (result.status, result.attempts, result.args) == ("READY", 0, [[1, "%s\0ü"]])
        assert self.using(tasks.echo).get_result(result.id) == result
        with self.assertRaises(exceptions.TaskResultMismatch):
            tasks.double.get_result(result.id)

    def test_success(self):
        result = finished(self.using(tasks.echo).enqueue(1, b=None))
        assert (result.return_value, result.errors) == ([[1], {"b": None}], [])
        assert result.enqueued_at <= result.started_at <= result.finished_at
        assert result.last_attempted_at == result.started_at
        assert result.worker_ids == [w.name for w in client.workers() if w.pool == "default"]
        assert tasks.echo.get_result(result.id).args == [1]
        assert finished(tasks.signals_of.enqueue(result.id)).return_value == [
            "RUNNING",
            "SUCCESSFUL",
        ]

    def test_async_interface_and_task(self):
        result = asyncio.run(self.using(tasks.double).aenqueue(21))
        client.wait(result.id, timeout=60)
        assert asyncio.run(tasks.double.aget_result(result.id)).return_value == 42

    def test_context(self):
        assert finished(self.using(tasks.own_status).enqueue()).return_value == "RUNNING"

    def test_exceptions_are_final(self):
        for how, kind in ("return", TypeError), ("exit", SystemExit), ("raise", LookupError):
            result = finished(self.using(tasks.misbehave).enqueue(how))
            [error] = result.errors
            assert (result.status, result.attempts, error.exception_class) == ("FAILED", 1, kind)
        assert "in misbehave" in error.traceback
        assert error.traceback.endswith("üthe end\n")
        assert finished(tasks.signals_of.enqueue(result.id)).return_value == ["RUNNING", "FAILED"]

    def test_a_cancelled_task_has_failed(self):
        result = self.idle(tasks.echo)
        client.cancel(result.id)
        assert [error.exception_class for error in finished(result).errors] == [TaskFailedError]

    def test_priorities(self):
        results = [self.idle(tasks.echo, priority=priority) for priority in (100, 99, 0, -1)]
        assert [client.get(result.id).priority for result in results] == list(Priority)

    def test_run_after_with_and_without_time_zones(self):
        later = timezone.now() + timedelta(hours=1)
        assert client.detail(self.idle(tasks.echo, run_after=later).id).spec.not_before == later
        for zone in settings.TIME_ZONE, None:
            with override_settings(USE_TZ=False, TIME_ZONE=zone):
                result = self.idle(tasks.echo, run_after=datetime.fromtimestamp(later.timestamp()))
                assert client.detail(result.id).spec.not_before == later
                assert self.using(tasks.echo).get_result(result.id) == result

    def test_transactions(self):
        with transaction.atomic():
            kept = self.using(tasks.echo).enqueue()
            with transaction.atomic():
                dropped = self.using(tasks.echo).enqueue()
                transaction.set_rollback(True)
            kept.refresh()
            assert (kept.status, tasks.signals_of.call(kept.id)) == ("READY", [])
        assert tasks.signals_of.call(kept.id) == ["READY"]
        assert finished(kept).status == "SUCCESSFUL"
        with self.assertRaises(exceptions.TaskResultDoesNotExist):
            dropped.refresh()

    def assert_discarded(self, result):
        assert tasks.signals_of.call(result.id) == []
        with self.assertRaises(exceptions.TaskResultDoesNotExist):
            result.refresh()

    def assert_runs(self, result):
        assert tasks.signals_of.call(result.id) == ["READY"]
        assert finished(result).status == "SUCCESSFUL"

    def test_any_database_can_roll_a_task_back(self):
        for aliases in ["lite"], ["lite", "default"], ["default", "lite"]:
            for failing in None, *aliases:
                with self.subTest(aliases=aliases, failing=failing):
                    with contextlib.ExitStack() as blocks:
                        for alias in aliases:
                            blocks.enter_context(transaction.atomic(alias))
                        result = self.using(tasks.echo).enqueue()
                        assert tasks.signals_of.call(result.id) == []
                        if failing:
                            transaction.set_rollback(True, failing)
                    (self.assert_discarded if failing else self.assert_runs)(result)

    def test_a_rollback_to_a_savepoint_discards_only_later_tasks(self):
        for alias in "default", "lite":
            with self.subTest(alias):
                with transaction.atomic(alias):
                    kept = self.using(tasks.echo).enqueue()
                    savepoint = transaction.get_connection(alias).savepoint()
                    undone = self.using(tasks.echo).enqueue()
                    transaction.savepoint_rollback(savepoint, alias)
                    later = self.using(tasks.echo).enqueue()
                self.assert_runs(kept)
                self.assert_runs(later)
                self.assert_discarded(undone)

    def test_a_task_outlives_a_savepoint_in_which_another_database_commits(self):
        """That commit writes the task's row, which each rollback undoes."""
        with transaction.atomic():
            with transaction.atomic("lite"):
                result = self.using(tasks.echo).enqueue()
                savepoint = connection.savepoint()
            transaction.savepoint_rollback(savepoint)
            transaction.savepoint_rollback(savepoint)
        self.assert_runs(result)

    def test_a_task_outlives_a_failed_block_in_which_another_database_commits(self):
        """That commit cannot write the task's row."""
        with without_autocommit("lite") as other, transaction.atomic():
            result = self.using(tasks.echo).enqueue()
            with self.assertRaises(InternalError), transaction.atomic():
                with self.assertRaises(DataError), connection.cursor() as cursor:
                    cursor.execute("SELECT 1 / 0")
                other.commit()
        self.assert_runs(result)

    def test_a_commit_hook_that_raises_loses_no_task(self):
        """Django skips the hooks after it."""
        with self.assertRaises(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            result = self.using(tasks.echo).enqueue()
        self.assert_runs(result)

    def test_the_commit_of_an_aborted_transaction_discards_its_tasks(self):
        """PostgreSQL rolls it back without an error."""
        with transaction.atomic(), connection.cursor() as cursor:
            result = self.using(tasks.echo).enqueue()
            with self.assertRaises(DataError):
                cursor.execute("SELECT 1 / 0")
        self.assert_discarded(result)

    def test_a_manual_commit_that_fails_discards_its_tasks(self):
        """PostgreSQL has rolled back, so nobody needs to call `rollback`."""
        with without_autocommit("default"), connection.cursor() as cursor:
            cursor.execute("CREATE TEMP TABLE once (n int UNIQUE INITIALLY DEFERRED)")
            cursor.execute("INSERT INTO once VALUES (1), (1)")
            result = self.using(tasks.echo).enqueue()
            with self.assertRaises(IntegrityError):
                transaction.commit()
        self.assert_discarded(result)

    def test_a_failed_statement_discards_tasks_only_if_sqlite_rolls_back(self):
        """The block ends without an error either way."""
        for action, check in ("ROLLBACK", self.assert_discarded), ("ABORT", self.assert_runs):
            with transaction.atomic("lite"), connections["lite"].cursor() as cursor:
                cursor.execute("CREATE TEMP TABLE IF NOT EXISTS once (n int UNIQUE)")
                result = self.using(tasks.echo).enqueue()
                with self.assertRaises(IntegrityError):
                    cursor.execute(f"INSERT OR {action} INTO once VALUES (1), (1)")
            check(result)

    def test_a_mysql_deadlock_discards_the_earlier_tasks(self):
        """A lock timeout undoes only its statement. SQLite stands in, with MySQL's error codes."""

        def fail(_execute, _sql, params, *_):
            raise OperationalError(*params)

        self.addCleanup(connections.__setitem__, "lite", connections["lite"])
        database = connections["lite"] = connections.create_connection("lite")
        database.vendor = "mysql"
        for code, check in (1213, self.assert_discarded), (1205, self.assert_runs):
            with transaction.atomic("lite"), database.cursor() as cursor:
                earlier = self.using(tasks.echo).enqueue()
                with database.execute_wrapper(fail), self.assertRaises(OperationalError):
                    cursor.execute("SELECT %s", [code])
                later = self.using(tasks.echo).enqueue()
            check(earlier)
            self.assert_runs(later)
        database.connection.close()

    def test_manual_transactions(self):
        for alias in "default", "lite":
            with self.subTest(alias), without_autocommit(alias) as database:
                dropped = self.using(tasks.echo).enqueue()
                database.rollback()
                kept = self.using(tasks.echo).enqueue()
                with transaction.atomic(alias):
                    nested = self.using(tasks.echo).enqueue()
                with transaction.atomic(alias):
                    undone = self.using(tasks.echo).enqueue()
                    transaction.set_rollback(True, alias)
                assert tasks.signals_of.call(kept.id) == []
                transaction.commit(alias)
                for result in kept, nested:
                    self.assert_runs(result)
                for result in dropped, undone:
                    self.assert_discarded(result)
                database.rollback()

    def test_a_database_that_is_only_read_holds_nothing_back(self):
        self.addCleanup(connections["manual"].close)
        connections["manual"].cursor().execute("SELECT 1")
        self.assert_runs(self.using(tasks.echo).enqueue())

    def test_rendered_templates_are_arguments_and_results(self):
        result = finished(self.using(tasks.render).enqueue(tasks.render.call("Hello")))
        assert result.return_value == "Hello!!"

    def test_oversized_arguments_are_refused_before_the_commit(self):
        with transaction.atomic(), self.assertRaisesRegex(TooLargeError, "MAX_MESSAGE_BYTES"):
            self.using(tasks.echo).enqueue("x" * 5_000_000)

    def test_a_start_out_of_range_is_refused_before_the_commit(self):
        for year in 1969, 2261, 9999:
            task = self.using(tasks.echo).using(run_after=datetime(year, 1, 1, tzinfo=UTC))
            with transaction.atomic(), self.assertRaises(InvalidFieldError):
                task.enqueue()

    def test_unknown_ids_and_arguments_that_are_no_json(self):
        for result_id in "nobody", "", "\0", "\ud800", "x" * 5000, 2**63, "9" * 20:
            with self.assertRaises(exceptions.TaskResultDoesNotExist):
                self.using(tasks.echo).get_result(result_id)
        with self.assertRaises(TypeError):
            self.using(tasks.echo).enqueue(object())


class OnCommit(ThroughOutbox):
    """The same without an outbox."""

    alias = "direct"

    def enqueue_after_refused_tasks(self):
        for _ in range(2):
            self.using(tasks.echo, queue_name="missing").enqueue()
        return self.using(tasks.echo).enqueue()

    def test_refused_tasks_lose_no_other(self):
        with self.assertRaisesRegex(CronoqError, "missing"), transaction.atomic():
            result = self.enqueue_after_refused_tasks()
        self.assert_runs(result)

    def test_refused_tasks_lose_no_other_at_a_manual_commit(self):
        with without_autocommit("default"), self.assertRaisesRegex(CronoqError, "missing"):
            result = self.enqueue_after_refused_tasks()
            transaction.commit()
        self.assert_runs(result)

    def test_a_timeout_in_another_commit_hook_loses_no_task(self):
        idle = self.idle(tasks.echo)
        with self.assertRaises(WaitTimeoutError), transaction.atomic():
            transaction.on_commit(lambda: client.wait(idle.id, timeout=0.01))
            result = self.using(tasks.echo).enqueue()
        self.assert_runs(result)

    def test_a_commit_waits_for_an_unreachable_server_once(self):
        calls = []

        def submit(_):
            calls.append(1)
            raise UnavailableError("no server")

        with self.assertRaises(UnavailableError), transaction.atomic():
            for _ in range(3):
                Pending(None, [connections["default"]], submit)
        assert calls == [1]


class InTestCase(TestCase):
    """Django's `TestCase` keeps a transaction open on each of its databases."""

    databases = frozenset({"default", "lite"})

    def test_the_commit_hooks_of_the_default_database_suffice(self):
        with self.captureOnCommitCallbacks(execute=True):
            result = tasks.double.using(backend="direct").enqueue(2)
        assert finished(result).return_value == 4


class Setup(Case):
    """Outbox, migration and settings."""

    def test_the_outbox_needs_no_server_to_enqueue(self):
        backend = Backend("default", {"OPTIONS": {"OUTBOX": "default", "ENDPOINT": "not one"}})
        assert finished(backend.enqueue(tasks.double, [2], {})).return_value == 4

    def test_the_row_is_part_of_a_transaction_around_that_of_another_database(self):
        with transaction.atomic(), connection.cursor() as cursor:
            with transaction.atomic("lite"):
                result = tasks.echo.enqueue()
            cursor.execute("SELECT count(*) FROM cronoq_outbox.find(%s)", [result.id])
            assert cursor.fetchone() == (1,)

    def test_a_database_whose_autocommit_is_off(self):
        self.addCleanup(connections["manual"].close)
        backend = Backend("default", {"OPTIONS": {"OUTBOX": "manual"}})
        result = backend.enqueue(tasks.double, [2], {})
        assert tasks.signals_of.call(result.id) == []
        transaction.commit("manual")
        assert (tasks.signals_of.call(result.id), finished(result).return_value) == (["READY"], 4)

    def test_a_data_migration_enqueues_on_a_fresh_database(self):
        connection.cursor().execute(f"CREATE DATABASE accounts_{os.getpid()}")
        command = sys.executable, "-m", "django", "migrate", "--settings=accounts.settings"
        env = os.environ | {"DATABASE": f"accounts_{os.getpid()}"}
        assert "1 in the outbox" in subprocess.check_output(command, env=env, text=True)

    def test_a_refused_row_is_a_failed_task(self):
        result = tasks.echo.using(queue_name="missing").enqueue()
        while not result.is_finished:
            result.refresh()
        assert "pool 'missing'" in result.errors[0].traceback

    def test_migration(self):
        for database in "default", "lite", "fresh":
            call_command("migrate", database=database, verbosity=0)
        with connections["fresh"].cursor() as cursor:
            cursor.execute("SELECT cronoq_outbox.version()")
            call_command("migrate", "cronoq_outbox", "zero", database="fresh", verbosity=0)
            cursor.execute("SELECT to_regnamespace('cronoq_outbox')")
            assert cursor.fetchone() == (None,)

    def assert_migrate_installs(self, **options):
        cursor = self.enterContext(connection.cursor())
        name = f"empty_{os.getpid()}"
        cursor.execute(f"CREATE DATABASE {name} TEMPLATE template0")
        self.addCleanup(cursor.execute, f"DROP DATABASE {name} WITH (FORCE)")
        self.addCleanup(connections.__setitem__, "fresh", connections["fresh"])
        database = connections["fresh"] = connections["fresh"].copy()
        database.settings_dict.update(NAME=name, OPTIONS=options)
        self.addCleanup(database.close)
        with mock.patch.dict(settings.TASKS, fresh={"OPTIONS": {"OUTBOX": "fresh"}}):
            call_command("migrate", database="fresh", run_syncdb=True, verbosity=0)
        database.cursor().execute("SELECT cronoq_outbox.submit('{}')")

    def test_a_database_without_migrations_has_the_outbox(self):
        """This is how `TEST: {"MIGRATE": False}` and `pytest --no-migrations` create one."""
        with override_settings(MIGRATION_MODULES={"cronoq_outbox": None}):
            self.assert_migrate_installs()

    if is_psycopg3:

        def test_migration_with_prepared_statements(self):
            """A prepared statement holds only one command."""
            self.assert_migrate_installs(server_side_binding=True, prepare_threshold=0)

    def test_mistakes_are_named(self):
        assert {message.id for message in checks.run_checks()} == {"cronoq.I001"}
        wrong = Backend("default", {"QUEUES": ["a b"], "OPTIONS": {"OUTBOX": "none"}})
        assert [message.id for message in wrong.check()] == ["cronoq.E001", "cronoq.E002"]
        with self.assertRaisesRegex(ImproperlyConfigured, "RETRYS"):
            Backend("default", {"OPTIONS": {"RETRYS": 1}})
        for option, text in (
            ("--queue=x", "QUEUES"),
            ("--backend=x", "TASKS"),
            ("--slots=0", "slots"),
        ):
            with self.assertRaisesRegex(CommandError, text):
                call_command("cronoq_worker", option)
        with self.assertRaisesRegex(CommandError, "missing"):
            call_command("cronoq_worker", "--no-reload", "--queue", "idle", "missing")


class Retries(Case):
    """The worker of the default queue has no `RETRIES`: the task decides."""

    flaky = tasks.flaky.using(backend="retrying")

    def test_the_tasks_budget_counts_and_a_redrive_renews_it(self):
        result = finished(self.flaky.enqueue(6))
        assert (result.status, result.attempts) == ("FAILED", 4)
        assert signals_of(result.id) == ["RUNNING"] * 4 + ["FAILED"]
        client.retry(result.id)
        assert (finished(result).status, result.attempts) == ("SUCCESSFUL", 7)

    def test_a_policy_of_another_submitter_counts(self):
        for policy, attempts in (RetryPolicy(max_attempts=5), 5), (None, 1):
            handle = client.submit("shop.tasks.flaky", {"failures": 9}, retry=policy)
            handle.wait(timeout=60)
            assert client.get(handle.id).attempt == attempts

    def test_retry_after(self):
        self.check_retry_in_an_hour("later")

    def test_the_longest_delay_of_a_group_counts(self):
        """The worker replaces the task's error, which must not lose the other members' delays."""
        self.check_retry_in_an_hour("both")

    def check_retry_in_an_hour(self, how):
        result = tasks.misbehave.enqueue(how)
        self.addCleanup(client.cancel, result.id)
        eventually(lambda: result.refresh() or result.errors)
        info = client.get(result.id)
        assert info.status == TaskStatus.RETRYING
        assert info.next_run_at >= info.started_at + timedelta(hours=1)

    def test_a_snooze_uses_no_attempt_and_is_no_error(self):
        result = tasks.misbehave.enqueue("snooze")
        self.addCleanup(client.cancel, result.id)
        eventually(lambda: client.get(result.id).status == TaskStatus.RETRYING)
        result.refresh()
        assert (result.status, result.attempts, result.errors) == ("READY", 1, [])
        assert client.get(result.id).message == "snoozed: busy"

    def test_cancel(self):
        result = finished(tasks.misbehave.using(backend="retrying").enqueue("cancel"))
        assert client.get(result.id).status == TaskStatus.CANCELLED
        assert signals_of(result.id) == ["RUNNING", "FAILED"]

    def test_a_task_that_cancels_itself_has_one_error(self):
        """The attempt and the task have the same reason."""
        result = finished(tasks.misbehave.enqueue("cancel"))
        assert [error.traceback for error in result.errors] == ["not needed"]

    def test_a_task_that_is_cancelled_while_it_runs_has_one_error(self):
        result = tasks.linger.using(queue_name="default").enqueue()
        eventually(Path(f"{result.id}.started").exists)
        client.cancel(result.id)
        assert [error.exception_class for error in finished(result).errors] == [TaskFailedError]

    def test_a_result_that_is_no_json_is_a_final_failure(self):
        """The function has done its work, which a retry would repeat."""
        result = finished(tasks.misbehave.using(backend="retrying").enqueue("return"))
        assert [error.exception_class for error in result.errors] == [TypeError]

    def test_the_worker_knows_earlier_attempts(self):
        """In a task's context, and when it announces a failure."""
        for task, argument in (tasks.flaky, 1), (tasks.flaky, 9), (tasks.misbehave, "exit"):
            result = finished(task.using(backend="retrying").enqueue(argument))
            errors, start, workers = finished(tasks.history_of.enqueue(result.id)).return_value
            assert errors == [error.traceback for error in result.errors]
            assert (start, workers) == (result.started_at.isoformat(), result.worker_ids)

    def test_a_result_that_is_too_large_is_a_final_failure(self):
        result = finished(tasks.misbehave.using(backend="retrying").enqueue("large"))
        assert [error.exception_class for error in result.errors] == [TooLargeError]
        assert signals_of(result.id) == ["RUNNING", "FAILED"]


class Deployments(Case):
    """Workers that stop, and workers with older code."""

    held = tasks.held.using(backend="retrying", queue_name="idle")

    def started(self, result):
        """Waits for the task's code: the server says RUNNING before the worker has the lease."""
        eventually(Path(f"{result.id}.started").exists)
        return result

    def test_an_interruption_uses_up_no_retry(self):
        options = "--backend=retrying", "--queue=idle", "--no-reload", "--drain-timeout=0"
        with worker(*options):
            result = self.started(self.held.enqueue(3))
        with worker(*options):
            assert (finished(result).status, result.attempts) == ("SUCCESSFUL", 5)

    def test_sigterm_drains_under_the_reloader(self):
        with worker("--queue=idle") as process:
            result = self.started(self.held.enqueue(0))
            process.terminate()
            eventually(lambda: all(w.slots == 0 for w in client.workers() if w.pool == "idle"))
            Path(result.id).touch()
            process.wait(60)
        assert (finished(result).status, result.attempts) == ("SUCCESSFUL", 1)

    def test_sigterm_hands_back_a_task_that_has_not_started(self):
        with worker("--queue=idle", DJANGO_SETTINGS_MODULE="shop.late_leases"):
            result = self.held.enqueue(0)
            eventually(lambda: client.get(result.id).status == TaskStatus.RUNNING)
        result.refresh()
        assert (result.status, result.errors) == ("READY", [])
        assert (result.attempts, result.started_at, result.last_attempted_at) == (0, None, None)
        assert not Path(f"{result.id}.started").exists()
        Path(result.id).touch()
        with worker("--queue=idle", "--no-reload"):
            assert (finished(result).status, result.attempts) == ("SUCCESSFUL", 1)

    def test_a_task_waits_for_a_worker_that_can_import_it(self):
        with worker("--queue=idle", "--no-reload", OLD_RELEASE="1"):
            result = added.attempt.using(queue_name="idle").enqueue()
            eventually(
                lambda: client.detail(result.id).entries or client.get(result.id).finished_at
            )
        result.refresh()
        assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
        with worker("--queue=idle", "--no-reload"):
            assert (finished(result).return_value, result.attempts, result.errors) == (1, 1, [])

    def test_it_waits_no_longer_than_import_timeout(self):
        with worker("--backend=retrying", "--queue=idle", "--no-reload"):
            end = client.submit("shop.tasks.misspelt", pool="idle").wait(timeout=60)
        assert (end.status, "misspelt" in end.message) == (TaskStatus.DEAD_LETTERED, True)


class Processes(Case):
    """The worker with children, a task's own options, and schedules."""

    def test_timeouts_and_crashes_harm_only_their_task(self):
        with worker("--pool=idle", "--processes=1", "--max-tasks-per-child=1", "--no-reload"):
            slow, healed = tasks.overrun.enqueue(), tasks.crash.enqueue(1)
            following = finished(tasks.crash.enqueue(0))
            finished(slow), finished(healed)
        assert (slow.status, slow.attempts) == ("FAILED", 2)
        assert "longer than 0.3 s" in slow.errors[-1].traceback
        assert (healed.status, healed.attempts) == ("SUCCESSFUL", 2)
        assert "SIGSEGV" in healed.errors[0].traceback
        assert healed.return_value != following.return_value

    def test_a_child_of_a_test_run_has_its_settings_and_the_views(self):
        """It would change the real database, send real mail, and lack the receivers."""
        setup_test_environment()
        self.addCleanup(teardown_test_environment)
        self.enterContext(mock.patch.dict(settings.DATABASES["lite"], NAME="test.db"))
        # With this function, `DATABASES` cannot be pickled.
        self.enterContext(mock.patch.dict(settings.DATABASES["fresh"], HOOK=lambda: None))
        result = tasks.surroundings.using(queue_name="idle").enqueue()
        with override_settings(SECRET_KEY="overridden", ROOT_URLCONF="shop.urls"):
            call_command("cronoq_worker", "--pool=idle", "--processes=1", "--max-tasks=1")
        assert finished(result).return_value == ["test.db", "overridden", True]

    def test_a_tasks_language_and_time_zone_end_with_it(self):
        """Those that an import has activated stay."""
        with translation.override(None):
            switch = import_string("shop.localized.switch").using(queue_name="idle")
        with worker("--pool=idle", "--processes=1", "--no-reload"):
            found = [finished(switch.enqueue("de", "UTC")).return_value for _ in range(2)]
        assert found == [["fr", "Asia/Tokyo"]] * 2, found

    def test_a_cancel_ends_the_running_statement(self):
        """PostgreSQL would go on with it, and keep its locks."""
        with worker("--pool=idle", "--processes=1", "--no-reload"):
            result = tasks.slow_query.enqueue()
            eventually(lambda: is_sleeping("slow"))
            client.cancel(result.id)
            eventually(lambda: not is_sleeping("slow"))

    def test_the_cleanup_after_an_interrupted_statement_may_query_and_raise(self):
        """The task runs again, as after any drain."""
        options = (
            "--pool=idle",
            "--processes=1",
            "--drain-timeout=0",
            "--no-reload",
            "--kill-grace=600",
        )
        with worker(*options):
            result = tasks.slow_query_with_cleanup.enqueue()
            eventually(lambda: is_sleeping("tidy"))
        assert Path(f"{result.id}.cleaned").exists()
        with worker(*options):
            assert (finished(result).status, result.attempts) == ("SUCCESSFUL", 2)

    @unittest.skipIf(django.VERSION < (5, 1), "needs connection pools")
    def test_a_dead_connection_of_the_async_orm_does_not_return_to_its_pool(self):
        pids = tasks.pids_in_own_loop.using(queue_name="idle")
        with worker("--pool=idle", "--processes=1", "--no-reload"):
            _, session = finished(pids.enqueue("single")).return_value
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_terminate_backend(%s, 10000)", [session])
            assert finished(pids.enqueue("single")).return_value[1] != session

    def test_each_task_has_its_own_cache_connection(self):
        with worker("--pool=idle", "--processes=1", "--no-reload"):
            used = {finished(tasks.cache_connection.enqueue()).return_value for _ in range(2)}
        assert len(used) == 2

    def test_caches_are_closed_before_a_fork(self):
        cache.get("any")
        DjangoWorkers(task_backends["default"]).before_fork()
        assert cache.connection is None

    def assert_cancel_is_announced(self, result):
        eventually(Path(f"{result.id}.started").exists)
        result.refresh()
        assert result.worker_ids == [client.get(result.id).worker]
        client.cancel(result.id)
        ends = Path(f"{result.id}.finished")
        eventually(lambda: ends.exists() and ends.read_text())
        assert ends.read_text() == "FAILED\n"

    def test_a_cancel_is_announced_as_a_failure(self):
        self.assert_cancel_is_announced(tasks.linger.using(queue_name="default").enqueue())
        with worker("--pool=idle", "--processes=1", "--kill-grace=1", "--no-reload"):
            for is_deaf in False, True:
                self.assert_cancel_is_announced(tasks.linger.enqueue(is_deaf))

    def test_a_cancel_reaches_a_coroutine_which_may_clean_up(self):
        for mode, blocking in ("--slots=1", [False]), ("--processes=1", [False, True]):
            with self.subTest(mode), worker("--pool=idle", mode, "--kill-grace=600", "--no-reload"):
                for is_blocking in blocking:
                    result = tasks.hang.enqueue(is_blocking)
                    self.assert_cancel_is_announced(result)
                    assert Path(f"{result.id}.cleaned").exists()

    def test_a_coroutine_that_outlasts_the_drain_runs_again(self):
        for mode in "--slots=1", "--processes=1":
            options = "--pool=idle", mode, "--drain-timeout=0", "--no-reload"
            with worker(*options):
                result = tasks.hang.enqueue()
                eventually(Path(f"{result.id}.started").exists)
            with worker(*options):
                assert (finished(result).status, result.attempts) == ("SUCCESSFUL", 2)

    def test_a_tasks_retries_replace_the_backends(self):
        result = tasks.crash.using(backend="retrying").enqueue(0)
        assert client.get(result.id).max_attempts == 3
        client.cancel(result.id)

    def test_schedules_follow_the_settings(self):
        def sync(**schedules):
            backend = {**settings.TASKS["direct"], "OPTIONS": {"SCHEDULES": schedules}}
            with override_settings(TASKS={**settings.TASKS, "direct": backend}):
                call_command("cronoq_worker", "--backend=direct", "--queue=idle", "--until-empty")
            return {info.name: info for info in client.schedules()}

        nightly = {"task": "shop.tasks.purge", "cron": "0 3 * * *"}
        often = {"task": "shop.tasks.purge", "every": timedelta(minutes=90), "args": [30]}
        saved = sync(nightly=nightly, often=often)
        assert saved["django:direct:nightly"].tz == "Asia/Tokyo"
        assert saved["django:direct:often"].every_s == 5400
        for name, value in ("nightly", [7, 0]), ("often", [30, 0]):
            task_id = client.trigger_schedule(f"django:direct:{name}")
            assert client.result(task_id, timeout=60)["return_value"] == value
        assert sync(often=often).keys() == {"django:direct:often"}
        with self.assertLogs("cronoq.worker") as logs:
            asyncio.run(DjangoWorkers(task_backends["direct"])._warn_of_leftovers())
        assert "django:direct:often" in logs.output[0]
        assert sync() == {}

    def test_without_a_list_of_queues_a_worker_removes_the_schedules_of_its_own(self):
        client.put_schedule(
            ScheduleSpec(
                name="django:direct:gone", cron="@yearly", template=TaskSpec("x", pool="idle")
            )
        )
        backend = {**settings.TASKS["direct"], "QUEUES": [], "OPTIONS": {"SCHEDULES": {}}}
        with override_settings(TASKS={**settings.TASKS, "direct": backend}):
            call_command("cronoq_worker", "--backend=direct", "--queue=idle", "--until-empty")
        assert "django:direct:gone" not in [info.name for info in client.schedules()]

    def test_a_worker_keeps_the_schedules_of_a_similar_alias(self):
        """Their names can start with its own prefix."""
        entry = {"task": "shop.tasks.purge", "cron": "@yearly"}

        def sync(alias, names):
            backends = {
                one: {**settings.TASKS["direct"], "OPTIONS": {"SCHEDULES": {name: entry}}}
                for one, name in names.items()
            }
            with override_settings(TASKS=settings.TASKS | backends):
                call_command("cronoq_worker", f"--backend={alias}", "--queue=idle", "--until-empty")

        long = "notifications_transactional"
        for first, second in ("mail:bulk", "mail"), (f"{long}_eu", f"{long}_us"):
            for alias in first, second:
                sync(alias, {first: "a", second: "b"})
            saved = [info.name for info in client.schedules()]
            for name in saved:
                client.remove_schedule(name)
            with self.subTest(first):
                assert len(saved) == 2, saved

    def test_checks_find_entries_that_share_a_schedule(self):
        """A backend on another server neither collides nor keeps a leftover alive."""
        options = {"SCHEDULES": {"a": {"task": "shop.tasks.purge", "cron": "@yearly"}}}
        own, other = "notifications_transactional_eu", "notifications_transactional_us"
        backend = Backend(own, {"OPTIONS": options})
        [spec] = backend.schedules()
        for endpoint, ids in (None, ["cronoq.W002"]), ("elsewhere.invalid:1", []):
            params = {**settings.TASKS["direct"], "OPTIONS": {**options, "ENDPOINT": endpoint}}
            with self.subTest(endpoint), override_settings(TASKS=settings.TASKS | {other: params}):
                assert [warning.id for warning in backend.check()] == ids
                assert backend.owns_schedule(spec.name) == (not ids)

    def test_mistakes_in_schedules_are_found_by_checks(self):
        for entry in (
            {"task": "os.getpid", "every": 5},
            {"task": "shop.tasks.purge"},
            {"cron": "@daily"},
        ):
            backend = Backend("wrong", {"OPTIONS": {"SCHEDULES": {"one": entry}}})
            assert [error.id for error in backend.check()] == ["cronoq.E003"]


class Command(Case):
    """The worker."""

    def test_links_have_the_sites_prefix(self):
        assert finished(tasks.link_prefix.enqueue()).return_value == "/shop/"

    def test_a_connection_that_the_database_closed_is_replaced(self):
        for pids in tasks.pids, tasks.pids_in_own_loop:
            _, session = finished(pids.enqueue()).return_value
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_terminate_backend(%s, 10000)", [session])
                assert cursor.fetchone() == (True,)
            assert finished(pids.enqueue()).return_value[1] != session

    if django.VERSION >= (5, 1):

        def test_the_main_thread_returns_the_connection_of_an_import(self):
            connections["pooled"].ensure_connection()
            call_command("cronoq_worker", "--pool=idle", "--until-empty")
            assert connections["pooled"].connection is None

        def test_pooled_connections_that_the_database_closed_are_replaced(self):
            for alias in "pooled", "checked":
                _, session = finished(tasks.pids.enqueue(alias)).return_value
                with connection.cursor() as cursor:
                    cursor.execute(
                        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
                        "WHERE application_name = %s",
                        [alias],
                    )
                assert finished(tasks.pids.enqueue(alias)).return_value[1] != session

    def test_a_task_does_not_commit_what_an_earlier_one_left(self):
        items = {then: f"{then}-{os.getpid()}" for then in ("raise", "return", "commit")}
        for then, item in items.items():
            finished(tasks.insert.enqueue(item, then))
        with connection.cursor() as cursor:
            cursor.execute("SELECT item FROM orders WHERE item = ANY(%s)", [list(items.values())])
            assert cursor.fetchall() == [(items["commit"],)]
        assert tasks.echo.get_result(Path(items.pop("commit")).read_text())
        for item in items.values():
            with self.assertRaises(exceptions.TaskResultDoesNotExist):
                tasks.echo.get_result(Path(item).read_text())

    def test_a_rollback_discards_a_task_that_preceded_all_statements(self):
        """A receiver of `task_finished` may commit next."""
        self.addCleanup(connection.close)
        transaction.set_autocommit(False)
        with mock.patch.dict(connection.settings_dict, AUTOCOMMIT=False):
            result = tasks.echo.using(backend="direct").enqueue()
            _connections.roll_back()
            transaction.commit()
        assert tasks.signals_of.call(result.id) == []

    def test_a_rollback_turns_autocommit_on_again(self):
        """Or the writes of those receivers would be lost."""
        transaction.set_autocommit(False)
        _connections.roll_back()
        assert transaction.get_autocommit()

    def test_a_result_in_another_backends_queue_does_not_exist(self):
        result = tasks.echo.using(queue_name="idle").enqueue()
        self.addCleanup(lambda: client.cancel(result.id))
        client.get(result.id)
        with (
            mock.patch.object(tasks.echo.get_backend(), "queues", {"default"}),
            self.assertRaises(exceptions.TaskResultDoesNotExist),
        ):
            tasks.echo.get_result(result.id)

    def test_a_transaction_that_is_left_open_harms_no_later_task(self):
        for how in "begin", "after-begin", "atomic", "after-atomic":
            assert finished(tasks.leave_open.enqueue(how)).errors == []
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM orders WHERE item LIKE 'left-%' RETURNING item")
            assert sorted(cursor.fetchall()) == [("left-after-atomic",), ("left-after-begin",)]

    def test_the_threads_of_an_async_task_return_their_connections(self):
        alias = "pooled" if "pooled" in connections else "default"
        for _ in range(5):  # A pool has four.
            assert finished(tasks.query_in_a_thread.enqueue(alias)).return_value == 1

    def test_the_rollback_leaves_no_session_without_its_settings(self):
        for _ in range(6):
            assert finished(tasks.set_up_session.enqueue()).return_value == "77s"

    def test_a_task_begins_outside_a_transaction(self):
        finished(tasks.pids.enqueue("manual"))
        assert finished(tasks.switch_autocommit_on.enqueue()).errors == []

    def test_a_plain_object_is_keyword_arguments(self):
        for payload, value in ({"days": 30}, [30, 0]), ({"priority": 2}, [7, 2]), ({}, [7, 0]):
            assert client.submit("shop.tasks.purge", payload).result()["return_value"] == value
        end = client.submit("shop.tasks.purge", {"args": [], "days": 30}).wait()
        assert (end.status, "'days' belongs in" in end.message) == (TaskStatus.FAILED, True)

    def test_other_sdks_forms_of_arguments_are_read(self):
        packed = TransformingCodec(MsgpackCodec(), [ZlibTransform(min_bytes=0)])
        for codec, value, days in (
            (JsonCodec(), None, 7),
            (MsgpackCodec(), {"days": 30}, 30),
            (packed, {"days": "x" * 2000}, "x" * 2000),
        ):
            payload, content_type = codec.encode(value)
            handle = client.submit("shop.tasks.purge", payload, content_type=content_type)
            assert handle.result(timeout=60)["return_value"] == [days, 0]
            assert tasks.purge.get_result(str(handle.id)).return_value == [days, 0]

    def test_form_errors_keep_their_messages(self):
        class Claim(forms.Form):
            amount = forms.IntegerField()

        payload, _ = JsonCodec().encode(Claim({"amount": "x"}).errors)
        assert payload == b'{"amount":["Enter a whole number."]}'

    def test_only_a_task_without_a_key_is_read_by_its_id(self):
        handle = client.submit("shop.tasks.own_status", {})
        assert handle.result(timeout=60)["return_value"] == "RUNNING"
        result = tasks.own_status.get_result(str(handle.id))
        assert (result.id, result.return_value) == (str(handle.id), "RUNNING")
        keyed = client.get(finished(tasks.echo.enqueue()).id)
        with self.assertRaises(exceptions.TaskResultDoesNotExist):
            tasks.echo.get_result(str(keyed.id))

    def test_only_tasks_are_called(self):
        assert client.submit("shop.tasks.double", {"args": [2]}).result()["return_value"] == 4
        assert "not decorated" in client.submit("os.getpid").wait().message

    def test_retries_and_max_tasks(self):
        flaky = tasks.flaky.using(backend="retrying", queue_name="idle")
        with worker("--backend=retrying", "--queue=idle", "--max-tasks=8") as process:
            healed, failed = finished(flaky.enqueue(2)), finished(flaky.enqueue(9))
            last, left = flaky.enqueue(0), flaky.enqueue(0)
            process.wait(60)
        assert (healed.return_value, healed.attempts, len(healed.errors)) == (healed.id, 3, 2)
        assert healed.started_at < healed.last_attempted_at
        assert [error.traceback[-2] for error in failed.errors] == list("1234")
        assert client.get(last.id).status == TaskStatus.SUCCEEDED
        assert client.cancel(left.id)

    def test_a_reload_runs_the_saved_code(self):
        """Even after a save of the same size in the same second, which Python's cache misses."""
        source = Path(self.enterContext(tempfile.TemporaryDirectory()), "edited.py")
        self.enterContext(mock.patch.object(sys, "path", [str(source.parent), *sys.path]))
        source.write_text("VERSION = 1")
        os.utime(source, (1000.25, 1000.25))
        os.utime(py_compile.compile(str(source)), (1000.5, 1000.5))
        assert import_string("edited.VERSION") == 1
        source.write_text("VERSION = 2")
        os.utime(source, (1000.75, 1000.75))
        with mock.patch("os.execv"), mock.patch("logging.shutdown"):
            _reloading.restart()
        del sys.modules["edited"]
        assert import_string("edited.VERSION") == 2

    def test_with_children_it_watches_the_modules_of_apps(self):
        """Only a child may have imported them."""
        app, reloader = mock.Mock(path=str(Path("shop").resolve())), autoreload.StatReloader()
        self.enterContext(mock.patch.object(reloader, "run", side_effect=SystemExit))
        self.enterContext(mock.patch.object(autoreload, "get_reloader", return_value=reloader))
        self.enterContext(mock.patch("django.apps.apps.get_app_configs", return_value=[app]))
        _reloading.watch_files(has_children=True).result(60)
        assert Path(app.path, "late_leases.py") in set(reloader.watched_files())

    def test_reloads_when_code_changes(self):
        pids = tasks.pids.using(queue_name="idle")
        with worker("--queue=idle"):
            first, _ = finished(pids.enqueue()).return_value
            pause = timedelta(seconds=0.1)
            while (
                first
                in finished(pids.using(run_after=timezone.now() + pause).enqueue()).return_value
            ):
                os.utime(tasks.__file__)
