"""The runbooks that restore the event log run as written, while a guest writes.

The pool has one master, n1, and the guest runs on n2. The tests run in order. `-s` shows the terminal.
"""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab.guide_reader import GUIDE_MARKS, Reader, Step
from tests.e2e.lab.pools import verify_log
from tests.e2e.lab.runbooks import follow, last_record, pool_of, report, start_on, wait
from tests.support.guides import OLDER_IMAGE, STREAM_LOST, TWO_HISTORIES, runnable_commands
from tests.support.lab.recorder import KERNELS, Recorder, new_recorder, polling

pytestmark = [*GUIDE_MARKS, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def reader(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    shared = "--masters 1 --shared /srv/vms --allow-local-disk"
    directory = tmp_path_factory.mktemp("log")
    with pool_of(directory, package, members=2, spare=0, options=shared) as reader:
        reader.usual = reader.machines["n1"]
        yield reader


@pytest.fixture(scope="module")
def db(reader: Reader) -> Recorder:
    """A running guest with cloud-init, a TPM and a snapshot."""
    master = reader.usual
    shutil.copytree(master.directory / KERNELS, master.shared / "vms/kernel")
    (master.shared / "user-data").write_text("#cloud-config\n")
    options = ("--disk", "64MiB", "--tpm", "--cloud-init", "/srv/user-data")
    db = new_recorder(master, "db", *options, disks=0, kernels="/srv/vms/kernel")
    reader.type("vmpool vm snapshot db first")
    start_on(reader, "db", "n2")
    with polling(db):
        db.wait_for_run(0)
    return db


def assert_nothing_is_lost(reader: Reader, db: Recorder) -> None:
    """Check that the guest has kept running, and that its next start finds its last record."""
    reader.wait_for_hosts(2)
    assert [x for x in report(reader) if x["kind"] == "decision"] == []
    written, runs = last_record(db), len(db.runs)
    wait(lambda: last_record(db) > written, what="the guest still writes")
    assert len(db.runs) == runs
    reader.type("vmpool vm stop db --force")
    acknowledged = last_record(db)
    start_on(reader, "db", "n2")
    with polling(db):
        assert db.wait_for_run(runs).found_at_boot["vda"] >= acknowledged


def test_a_master_starts_from_an_older_image(reader: Reader, db: Recorder, tmp_path: Path) -> None:
    master = reader.usual
    master.stop()
    master.save_image(tmp_path / "image")
    master.boot()
    reader.wait_for_hosts(2)
    wait(lambda: master.run("vm", "snapshot", "db", "lost").returncode == 0, what="a snapshot")
    reader.type("systemctl stop vmpool-machine vmpool-master")  # That completes its log replica.
    master.stop()
    kept = master.directory / "var/lib/vmpool/master"
    subprocess.run(["cp", "--archive", kept, master.shared / "newer"], check=True)
    master.restore_image(tmp_path / "image")
    master.boot()
    wait(lambda: "POOL_LOG_REWOUND" in master.run("alert", "list").stdout, what="the alert")
    reader.wait_for_hosts(2)
    follow(reader, OLDER_IMAGE, "After the alert")
    assert_nothing_is_lost(reader, db)

    follow(reader, OLDER_IMAGE, "If the pool has not noticed")
    assert_nothing_is_lost(reader, db)


def test_the_pool_returns_to_the_other_history(reader: Reader, db: Recorder) -> None:
    _stop, restore, start, *_ = runnable_commands(STREAM_LOST)
    follow(reader, TWO_HISTORIES, "Choose a history")
    follow(reader, STREAM_LOST, "Empty the stream")
    reader.type("cd /var/lib/vmpool/master && rm -f log.sqlite* checkpoints.jsonl")
    reader.type("cp -a /srv/newer/log.sqlite* /var/lib/vmpool/master")
    reader.follow(restore, {"": Step(values=lambda _: {"OTHER/log.sqlite": ""})})
    reader.follow(start, {})
    assert_nothing_is_lost(reader, db)
    assert reader.call("VM.get_by_name_label", "lost")


def test_a_lost_stream_is_restored(reader: Reader, db: Recorder) -> None:
    reader.type("systemctl stop vmpool-machine vmpool-master")
    follow(reader, STREAM_LOST, "Empty the stream")
    steps = {"sudo vmpool log": Step(values=lambda _: {"OTHER/log.sqlite": ""})}
    follow(reader, STREAM_LOST, "Restore the stream", steps)
    assert_nothing_is_lost(reader, db)
    verify_log(reader.usual)
