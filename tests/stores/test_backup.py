"""A backup is either complete and reported, or leaves nothing."""

import errno
import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from cronoq_server import backup
from cronoq_server.cli import main
from cronoq_server.stores.sqlite.file import SqliteSettings, connect


@pytest.fixture
def folder(tmp_path):
    """An empty directory beside a store with figures."""
    connect(SqliteSettings(str(tmp_path / "queue.db"))).close()
    with closing(sqlite3.connect(tmp_path / "queue.db-figures")) as db:
        db.execute("CREATE TABLE figures (content)")
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def back_up(folder, name="copy.db"):
    """Returns the command's exit code."""
    return main(["backup", str(folder / name), "--store", f"sqlite:{folder.parent}/queue.db"])


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
@pytest.mark.parametrize("is_ignored", [False, True])
def test_a_signal_leaves_no_partial_copy(folder, monkeypatch, number, is_ignored):
    """An ignored one, as under nohup, does not stop the backup."""
    monkeypatch.setattr(os, "fsync", lambda _: signal.raise_signal(number))
    before = signal.signal(number, signal.SIG_IGN if is_ignored else lambda *_: None)
    try:
        assert back_up(folder) == (0 if is_ignored else 1)
    finally:
        signal.signal(number, before)
    assert bool(os.listdir(folder)) == is_ignored


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_second_signal_does_not_end_the_cleanup(folder, monkeypatch, number):
    """Removing a large copy takes long enough for another Ctrl-C."""
    unlink = os.unlink

    def unlink_and_signal(*arguments, **options):
        unlink(*arguments, **options)
        signal.raise_signal(number)

    before = signal.signal(number, signal.default_int_handler)
    try:
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", lambda _: signal.raise_signal(number))
            patch.setattr(os, "unlink", unlink_and_signal)
            assert back_up(folder) == 1
        assert signal.getsignal(number) is signal.default_int_handler
    finally:
        signal.signal(number, before)
    assert os.listdir(folder) == []


def test_a_backup_that_appeared_meanwhile_is_kept(folder, monkeypatch):
    """Two runs may be given one name."""
    monkeypatch.setattr(os, "fsync", lambda _: (folder / "copy.db").write_bytes(b"other"))
    assert back_up(folder) == 1
    assert os.listdir(folder) == ["copy.db"]


@pytest.mark.parametrize(("number", "code"), [(errno.EACCES, 0), (errno.EINVAL, 0), (errno.EIO, 1)])
def test_a_directory_that_cannot_be_synced(folder, monkeypatch, number, code):
    """Only a fault of the disk fails the backup, which is then removed."""

    def fsync(descriptor):
        if os.path.samestat(os.fstat(descriptor), folder.stat()):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fsync)
    assert back_up(folder) == code
    assert sorted(os.listdir(folder)) == ([] if code else ["copy.db", "copy.db-figures"])


@pytest.mark.parametrize(
    "changes", [{7: 1, 8: 2, 9: 3}, {7: 1}, {9: 3}, {7: None, 8: None, 9: 3}], ids=str
)
def test_log_volumes_that_are_renamed_meanwhile_are_copied_once(folder, monkeypatch, changes):
    """The server renames them after `keep_s` was lowered. None stands for one that it drops."""
    logs, changes = folder.parent / "queue.db-logs", dict(changes)
    logs.mkdir()
    for volume in (7, 8, 9):
        with closing(sqlite3.connect(logs / f"{volume}.db")) as db:
            db.execute("CREATE TABLE blocks (entries)")

    def change_after_first_copy(_):
        while changes and any(folder.glob("*/*-logs/*.db")):
            old, new = changes.popitem()
            if new is None:
                (logs / f"{old}.db").unlink()
            else:
                (logs / f"{old}.db").rename(logs / f"{new}.db")

    monkeypatch.setattr(os, "fsync", change_after_first_copy)
    assert (back_up(folder), changes) == (0, {})
    assert sorted(os.listdir(folder / "copy.db-logs")) == sorted(os.listdir(logs))


def test_a_link_to_a_removed_log_volume_is_left_out(folder):
    """A link to one that exists is followed."""
    logs, moved = folder.parent / "queue.db-logs", folder.parent / "moved.db"
    logs.mkdir()
    with closing(sqlite3.connect(moved)) as db:
        db.execute("CREATE TABLE blocks (entries)")
    (logs / "7.db").symlink_to(folder.parent / "removed.db")
    (logs / "8.db").symlink_to(moved)

    assert back_up(folder) == 0
    assert os.listdir(folder / "copy.db-logs") == ["8.db"]


def is_valid_name(path):
    """Whether the file system takes it: that of macOS takes only UTF-8."""
    try:
        path.touch()
    except OSError as error:
        if error.errno != errno.EILSEQ:
            raise
        return False
    return True


@pytest.mark.parametrize("encoded", [b"copy ?#%41.db", b"caf\xe9.db"])
def test_only_the_file_system_restricts_the_name(folder, encoded):
    """It may have characters that are special in a URI, and need not be UTF-8."""
    name = os.fsdecode(encoded)
    expected = (0, [name, f"{name}-figures"]) if is_valid_name(folder.parent / name) else (1, [])
    assert (back_up(folder, name), sorted(os.listdir(folder))) == expected


def test_the_target_may_be_in_the_parent_of_a_link(folder):
    """As in `current/../copy.db`, where `current` links to a release."""
    (folder / "release").mkdir()
    (folder.parent / "current").symlink_to(folder / "release")
    assert back_up(folder.parent / "current", "../copy.db") == 0
    assert sorted(os.listdir(folder)) == ["copy.db", "copy.db-figures", "release"]


def test_a_backup_succeeds_although_nobody_reads_its_output(folder):
    """As under `| head`."""
    command = [sys.executable, "-m", "cronoq_server", "backup", str(folder / "copy.db")]
    command += ["--store", f"sqlite:{folder.parent}/queue.db"]
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as output:
        done = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, check=False)
    assert done.returncode == 0, done.stderr
    assert (folder / "copy.db").exists()


@pytest.mark.parametrize("name", ["queue.db.bak", "queue.db-logs/copy.db", "queue.db.old/copy.db"])
def test_a_name_that_a_restore_moves_aside_is_warned_of(folder, capsys, name):
    """Only in the store's own folder."""
    for parent in (folder, folder.parent):
        (parent / name).parent.mkdir(exist_ok=True)
    assert back_up(folder, name) == 0
    assert "a restore moves" not in capsys.readouterr().err
    assert back_up(folder, f"../{name}") == 0
    assert "a restore moves queue.db*" in capsys.readouterr().err


def test_a_final_slash_is_warned_of(folder, capsys):
    """The operator expects a directory."""
    assert back_up(folder) == 0
    assert "is no directory" not in capsys.readouterr().err
    assert main(["backup", f"{folder}/new/", "--store", f"sqlite:{folder.parent}/queue.db"]) == 0
    assert f"the backup is the file {folder}/new\n" in capsys.readouterr().err
    assert (folder / "new").is_file()


@pytest.mark.parametrize(
    "suffix", ["journal", "wal", "shm", "figures-wal", "logs", "orphaned", "servers"]
)
def test_a_name_of_the_stores_own_files_is_refused(folder, capsys, suffix):
    """SQLite would delete such a backup, or a server would fail on it."""
    assert back_up(folder, f"../queue.db-{suffix}") == 1
    assert "reserved for the store's own files" in capsys.readouterr().err
    assert not (folder.parent / f"queue.db-{suffix}").exists()
    assert back_up(folder, f"queue.db-{suffix}") == 0


@pytest.mark.parametrize(
    ("directory", "name"), [("queue.db-servers", "copy.db"), ("queue.db-logs", "20270109.db")]
)
@pytest.mark.parametrize("is_linked", [False, True])
def test_a_file_that_a_server_would_delete_is_refused(folder, capsys, directory, name, is_linked):
    """It would pass for an old report of a server, or for a volume of the logs."""
    own = folder.parent / directory
    own.mkdir()
    (folder / "link").symlink_to(own)
    assert back_up(folder, f"link/{name}" if is_linked else f"../{directory}/{name}") == 1
    assert "reserved for the store's own files" in capsys.readouterr().err
    assert not os.listdir(own)


def test_the_disk_of_the_logs_may_hold_backups(folder, capsys):
    """A restore moves only the link to it."""
    (folder.parent / "queue.db-logs").symlink_to(folder)
    assert back_up(folder) == 0
    assert "a restore moves" not in capsys.readouterr().err


def test_a_missing_directory_is_named(folder, capsys):
    """The error of the system would name the temporary copy."""
    assert back_up(folder, "monday/copy.db") == 1
    assert "monday: there is no such directory" in capsys.readouterr().err


def test_a_missing_disk_of_the_figures_is_named(folder, capsys):
    """Otherwise it looks like a store without figures."""
    figures = folder.parent / "queue.db-figures"
    figures.unlink()
    figures.symlink_to(folder.parent / "disk")
    assert back_up(folder) == 0
    assert "has no figures" in capsys.readouterr().err


def test_a_missing_disk_and_a_damaged_volume_of_the_logs_are_named(folder, capsys):
    """The store itself is sound."""
    (folder.parent / "queue.db-logs").symlink_to(disk := folder.parent / "disk")
    assert back_up(folder) == 0
    assert "has no logs" in capsys.readouterr().err
    disk.mkdir()
    (disk / "7.db").write_bytes(b"damaged" * 1000)
    assert back_up(folder, "second.db") == 1
    assert "7.db" in capsys.readouterr().err


def test_a_dry_run_leaves_a_backup_as_it_is(folder, capsys):
    """Without its mark, two restores would issue the same ids."""
    assert back_up(folder) == 0
    before = (copy := folder / "copy.db").read_bytes()
    assert main(["cancel", "--all", "--dry-run", "--store", f"sqlite:{copy}"]) == 1
    assert "is a backup" in capsys.readouterr().err
    assert copy.read_bytes() == before


def test_a_backup_through_a_hard_link_warns(folder, caplog):
    """The write-ahead log may lie beside the other name."""
    os.link(folder.parent / "queue.db", folder.parent / "other.db")
    assert back_up(folder) == 0
    assert "another hard link" in caplog.text


def test_a_full_disk_is_not_blamed_on_the_source(folder, monkeypatch, capsys):
    """An operator might delete a sound file."""
    copy = backup._copy_file

    def copy_until_full(source, target):
        if not source.name.endswith("-figures"):
            return copy(source, target)
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR_WRITE
        raise error

    monkeypatch.setattr(backup, "_copy_file", copy_until_full)
    assert back_up(folder) == 1
    assert "room for the backup" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["raise-epoch"], ["cancel", "--all"], ["backup", "copy.db"]])
@pytest.mark.parametrize("content", ["foreign", "empty", "only a log"])
def test_a_file_that_is_no_store_is_left_as_it_is(tmp_path, monkeypatch, command, content):
    """As after a mistyped path, or a copy that failed."""
    monkeypatch.chdir(tmp_path)
    (file := tmp_path / "queue.db").touch()
    if content == "foreign":
        with closing(sqlite3.connect(file)) as db:
            db.execute("CREATE TABLE users (name)")
    elif content == "only a log":
        (tmp_path / "queue.db-wal").write_bytes(b"commits")
    before = {one: one.read_bytes() for one in tmp_path.iterdir()}
    assert main([*command, "--store", f"sqlite:{file}"]) == 1
    assert {one: one.read_bytes() for one in tmp_path.iterdir()} == before


def test_a_locked_file_is_not_called_damaged(folder, capsys, monkeypatch):
    """The advice for a damaged file is to delete it."""
    open_existing = backup.open_existing

    def without_waiting(path):
        db = open_existing(path)
        db.execute("PRAGMA busy_timeout = 0")
        return db

    monkeypatch.setattr(backup, "open_existing", without_waiting)
    with closing(sqlite3.connect(folder.parent / "queue.db-figures")) as db:
        db.execute("BEGIN EXCLUSIVE")
        assert back_up(folder) == 1
    assert "try again" in capsys.readouterr().err
