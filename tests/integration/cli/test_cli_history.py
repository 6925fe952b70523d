"""`vmpool audit`, `events` and `log verify` against a real pool, also while its master dies."""

import json
import signal
import sqlite3
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from pool_master.shell.log.integrity.checkpoints import (
    CHECKPOINTS,
    CheckpointFile,
    parse_checkpoints,
    sign_checkpoint,
)
from shared.messaging.nkeys import Nkey
from tests.support.cli import (
    COMMAND_TIMEOUT_S,
    argv,
    create_vm,
    environment,
    json_output,
    refusal,
    reset_sigint,
    vmpool,
)
from tests.support.pool import RunningPool, running_pool, until
from vmpool.machine.config.machine_files import MASTER, MASTER_DATA

pytestmark = pytest.mark.nats


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("cli"), hosts=2) as running:
        yield running


def test_the_audit_log_shows_who_did_what_to_one_vm(pool: RunningPool) -> None:
    uuid = create_vm(pool, "watched")
    vmpool(pool, "vm", "start", "watched", "--on", "host1")
    vmpool(pool, "vm", "stop", "watched")
    vmpool(pool, "vm", "destroy", uuid)
    story = vmpool(pool, "audit", "--vm", uuid, "--steps").stdout
    wanted = (
        "watched was created  VM.install",
        "started watched on host1  VM.start_on",
        "watched is Running on host1",
        "watched is Halted",
        "watched was deleted  VM.destroy",
    )
    places = [story.find(text) for text in wanted]
    assert -1 not in places
    assert places == sorted(places)

    everything = vmpool(pool, "audit", "--limit", "1000", "--steps").stdout
    assert "OpaqueRef" not in everything, "people read names"
    assert "network interface 0 was added to watched" in everything

    raw = json_output(pool, "audit", "--vm", "watched")
    assert {"VmCreated", "OperationAccepted", "VmStarted", "VmDestroyed"} <= {
        e["type"] for e in raw
    }
    by_host = json_output(pool, "audit", "--vm", uuid, "--actor", "host1")
    assert {event["actor"].partition(":")[0] for event in by_host} == {"host"}
    only = json_output(pool, "audit", "--vm", uuid, "--type", "VmStarted")
    assert [event["type"] for event in only] == ["VmStarted"]
    assert json_output(pool, "audit", "--vm", uuid, "--until", "1h") == []
    # The pool may append events in the background, between any two commands.
    before = int(vmpool(pool, "event-get-current-id").stdout)
    newest = json_output(pool, "audit", "--limit", "3")
    sequences = [int(event["sequence"]) for event in newest]
    assert sequences == list(range(sequences[0], sequences[0] + 3))
    assert before <= sequences[-1] <= int(vmpool(pool, "event-get-current-id").stdout)


def test_the_audit_log_shows_the_last_deleted_vm_with_a_name(pool: RunningPool) -> None:
    uuids = []
    for _ in range(2):
        uuids.append(create_vm(pool, "phoenix"))
        vmpool(pool, "vm", "destroy", uuids[-1])
    created = [x for x in json_output(pool, "audit", "--vm", "phoenix") if x["type"] == "VmCreated"]
    assert [json.loads(x["detail"])["uuid"] for x in created] == uuids[-1:]


def test_the_log_is_verified_and_a_modified_replica_is_detected(
    pool: RunningPool, tmp_path: Path
) -> None:
    verified = json_output(pool, "log", "verify")
    assert verified["is_valid"] is True
    assert verified["stream"]["records"] > 1

    machine = pool.data / "master"
    with (
        closing(sqlite3.connect(machine / MASTER_DATA / "log.sqlite")) as source,
        closing(sqlite3.connect(tmp_path / "log.sqlite")) as copy,
    ):
        source.backup(copy)
        copy.execute("UPDATE records SET data = zeroblob(length(data)) WHERE position = 2")
        copy.commit()
    text = (machine / MASTER).read_text().replace(str(machine / MASTER_DATA), str(tmp_path))
    (tmp_path / "master.toml").write_text(text)
    told_of = vmpool(pool, "log", "verify", "--data", str(tmp_path), code=1).stdout
    assert "damage found: copy, record 2" in told_of
    assert "docs/how-to/runbook/copy-damaged.md" in told_of
    refusal(pool, "log", "verify", "--data", str(tmp_path / "nowhere"))


def test_proofs_and_an_export_are_verified_without_the_pool(
    pool: RunningPool, tmp_path: Path
) -> None:
    keys, export, proofs = (str(tmp_path / name) for name in ("keys", "export", "proofs"))
    create_vm(pool, "proved")
    Path(keys).write_text(vmpool(pool, "log", "keys").stdout)
    vmpool(pool, "log", "export", export)
    listed = json_output(pool, "audit", "--vm", "proved", "--proof", proofs)

    def verify(*words: str, code: int = 0) -> str:
        done = vmpool(pool, "log", "verify", *words, code=code, data=tmp_path / "no pool")
        return done.stdout + done.stderr

    whole, *each = json.loads(verify(export, proofs, "--key", keys, "--json"))["files"]
    assert whole["events"] >= max(int(x["sequence"]) for x in listed if x["type"] == "VmCreated")
    assert [(x["event"]["sequence"], x["event"]["type"]) for x in each] == [
        (int(x["sequence"]), x["type"]) for x in listed
    ]
    refused = json.loads(verify(export, proofs, "--key", Nkey.generate().public, "--json", code=1))
    assert all("the key is wrong" in x["error"] for x in refused["files"])
    assert "specify them with --key" in verify(export, code=1)


def test_the_audit_of_an_export_equals_that_of_the_pool(pool: RunningPool, tmp_path: Path) -> None:
    export = str(tmp_path / "export")
    create_vm(pool, "audited")
    with pool.session() as session:
        session.VM.destroy(session.VM.get_by_name_label("audited")[0])
    live = json_output(pool, "audit", "--vm", "audited")
    vmpool(pool, "log", "export", export)
    assert json_output(pool, "audit", "--vm", "audited", "--from-log", export) == live
    deletion = next(json.loads(x["detail"]) for x in live if x["type"] == "VmDestroyed")
    assert (deletion["name_label"], deletion["uuid"]) == ("audited", live[0]["vm_uuid"])

    path = pool.data / "master" / MASTER_DATA / "audit.sqlite"
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as index:
        row = index.execute("SELECT * FROM event_keys WHERE key LIKE 'vm/%'").fetchone()
        index.execute("DELETE FROM event_keys WHERE key = ? AND sequence = ?", row)
        told = vmpool(pool, "log", "verify", code=1).stdout
        index.execute("INSERT INTO event_keys VALUES (?, ?)", row)
    assert "damage found: audit index" in told
    vmpool(pool, "log", "verify")


def test_a_checkpoint_counts_only_with_the_key_of_a_master_or_a_given_key(
    pool: RunningPool, tmp_path: Path
) -> None:
    data = pool.data / "master" / MASTER_DATA
    file, stranger = data / CHECKPOINTS, Nkey.generate()
    until(lambda: file.exists() and file.read_bytes(), what="the master signs a checkpoint")
    real, *_ = parse_checkpoints(file.read_bytes().splitlines(), None).checkpoints
    forged = msgspec.json.encode(sign_checkpoint(real, stranger))
    CheckpointFile(file).add(forged)
    (tmp_path / "forged").write_bytes(forged)

    default = json_output(pool, "log", "verify")
    given = json_output(pool, "log", "verify", "--key", stranger.public)

    assert (default["checkpoints"] > 0, default["ignored_checkpoints"]) == (True, 1)
    assert (given["checkpoints"], given["ignored_checkpoints"] > 0) == (1, True)
    only_forged = ("--checkpoints", str(tmp_path / "forged"))
    assert "that a trusted key has signed" in refusal(pool, "log", "verify", *only_forged)


def test_an_export_of_events_continues_where_the_last_one_stopped(
    pool: RunningPool, tmp_path: Path
) -> None:
    target, resume = tmp_path / "events", tmp_path / "position"
    for name in ("before", "after"):
        create_vm(pool, f"exported-{name}")
        vmpool(pool, "log", "export", "--format", "json", "--resume", str(resume), str(target))
    events = [json.loads(line) for line in target.read_text().splitlines()]
    assert [int(event["sequence"]) for event in events] == list(range(1, len(events) + 1))
    created = [event["detail"] for event in events if event["type"] == "VmCreated"]
    assert "exported-after" in created[-1]


class Follower:
    """A child that follows the log; its lines are collected as they come."""

    def __init__(self, pool: RunningPool, *words: str) -> None:
        self.child = subprocess.Popen(
            argv("events", "--follow", "--all", "--json", *words),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(pool.data),
            preexec_fn=reset_sigint,
        )
        self.events: list[dict[str, str]] = []
        self.remarks: list[str] = []
        self._readers = [threading.Thread(target=self._read), threading.Thread(target=self._hear)]
        for reader in self._readers:
            reader.start()

    def _read(self) -> None:
        assert self.child.stdout is not None
        for line in self.child.stdout:
            self.events.append(json.loads(line))

    def _hear(self) -> None:
        assert self.child.stderr is not None
        for line in self.child.stderr:
            self.remarks.append(line.strip())

    def stop(self) -> int:
        self.child.send_signal(signal.SIGINT)
        code = self.child.wait(COMMAND_TIMEOUT_S)
        for reader in self._readers:
            reader.join()
        for stream in (self.child.stdout, self.child.stderr):
            assert stream is not None
            stream.close()
        return code


def test_following_has_no_gap_when_the_master_dies(pool: RunningPool) -> None:
    follower = Follower(pool, "--after", "0")
    try:
        before = create_vm(pool, "before-the-fall")
        until(
            lambda: before in json.dumps(follower.events),
            what="the follower prints the first VM",
        )
        pool.kill("master")
        until(
            lambda: any("is unreachable" in x for x in follower.remarks),
            what="the follower reports that the pool is unreachable",
        )
        until(
            lambda: any("reachable again" in x for x in follower.remarks),
            what="the follower reports that the pool is reachable again",
        )
        after = create_vm(pool, "after-the-fall")
        until(
            lambda: after in json.dumps(follower.events),
            what="the follower prints the second VM",
        )
    finally:
        code = follower.stop()
    assert code == 130
    sequences = [int(event["sequence"]) for event in follower.events]
    assert sequences == list(range(1, len(sequences) + 1))
    assert not any("omitted" in remark for remark in follower.remarks)
    assert "MasterElected" in {event["type"] for event in follower.events[2:]}
