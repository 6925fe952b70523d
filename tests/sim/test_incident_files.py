"""A real pool is loaded from an exported log, a log replica or a savepoint file."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.hash_chain import LOG_FORMAT
from pool_master.core.log.restore_events import LogKeyCreated
from pool_master.core.log.subject_events import SubjectCreated
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, encode_pool
from pool_master.core.state.subject import SubjectConfig
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from shared.xenapi.refs import SubjectRef, derive_ref
from tests.sim.installed_pool import extended, installed, records, write_export
from vmpool.cli.app import main
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.runs.incident import IncidentError, load_incident, save_incident

HASH: Final = "$argon2id$not-for-sharing"
USER: Final = SubjectCreated(
    subject=SubjectRef(derive_ref("ada", "subject")),
    uuid="ada",
    config=SubjectConfig(subject_identifier="ada"),
    credential=HASH,
)


def vmpool(*words: object) -> int:
    with pytest.raises(SystemExit) as exit_:
        main(list(map(str, words)))
    return int(exit_.value.code or 0)


async def replica_without_old_records(path: Path, log: list[bytes]) -> LogReplica:
    """Return an open replica that has only a savepoint, its record, and the log's last record."""
    replica, stream = await LogReplica.open(path), MemoryRecords(log[:-1])
    follower = Follower(MemoryLog(stream), replica)
    await follower.load()
    await follower.save_savepoint()
    stream.records.append(log[-1])
    await follower.catch_up()
    await follower.flush_all()
    await replica.drop_archived(len(log) - 2)
    return replica


@pytest.mark.parametrize("is_in_use", [True, False])
async def test_a_replica_is_read_from_its_savepoint_and_is_not_changed(
    tmp_path: Path, *, is_in_use: bool
) -> None:
    def contents() -> dict[str, bytes]:
        return {x.name: x.read_bytes() for x in path.parent.iterdir() if "-shm" not in x.name}

    path, log = tmp_path / "my data?" / "log.sqlite", extended(USER)
    replica = await replica_without_old_records(path, log)
    try:
        if not is_in_use:
            await replica.close()
        before = contents()
        loaded = await asyncio.to_thread(load_incident, path)
        assert contents() == before
    finally:
        if is_in_use:
            await replica.close()
    replayed = load_incident(write_export(tmp_path / "log.jsonl", log))
    assert encode_pool(loaded.pool) == encode_pool(replayed.pool)


def test_a_savepoint_file_has_the_state_but_no_password_hash(tmp_path: Path) -> None:
    export, saved = write_export(tmp_path / "log.jsonl", extended(USER)), tmp_path / "saved"
    assert vmpool("log", "savepoint", saved, "--from-log", export) == 0
    assert HASH.encode() in encode_pool(installed(USER).pool)
    assert HASH.encode() not in saved.read_bytes()
    assert saved.stat().st_mode & 0o077 == 0
    assert encode_pool(load_incident(saved).pool) == encode_pool(load_incident(export).pool)


async def test_a_pool_that_is_read_from_a_replica_lacks_the_key_of_its_log(tmp_path: Path) -> None:
    key = LogKeyCreated(pool=installed().pool.record.ref, credential=HASH)
    path = tmp_path / "master" / "log.sqlite"
    await (await replica_without_old_records(path, extended(key))).close()
    loaded = await asyncio.to_thread(load_incident, path)
    assert HASH.encode() in encode_pool(installed(key).pool)
    assert HASH.encode() not in encode_pool(loaded.pool)


def test_a_run_without_a_restart_says_so(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pool = installed().pool.record.ref
    no_machines = ev.FieldSet(object_class="pool", ref=pool, field="machines", value={})
    save_incident(installed(no_machines), tmp_path / "saved")
    assert vmpool("sim", "--from-log", tmp_path / "saved", "--faults", "none", "--hours", 1e-3) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "No restart was tested" in output
    assert "They are assumed to be n1, n2, n3." in output


def with_schema(schema: int) -> Callable[[bytes], bytes]:
    return lambda data: data.replace(b"%d\n" % SAVEPOINT_SCHEMA, b"%d\n" % schema, 1)


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (lambda data: data[:-100], "is truncated or damaged"),
        (lambda data: data[:18], "is truncated or damaged"),
        (lambda data: data.replace(b"of-n1", b"of-n9"), "is truncated or damaged"),
        (with_schema(SAVEPOINT_SCHEMA + 1), "is from a newer version"),
        (with_schema(SAVEPOINT_SCHEMA - 1), "is from an older version"),
    ],
)
def test_an_unusable_savepoint_file_is_refused(
    tmp_path: Path, damage: Callable[[bytes], bytes], expected: str
) -> None:
    path = tmp_path / "saved"
    save_incident(installed(), path)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(IncidentError, match=f"{expected}.*`vmpool log savepoint`"):
        load_incident(path)


def test_a_truncated_export_is_refused(tmp_path: Path) -> None:
    path = write_export(tmp_path / "log.jsonl", extended())
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(IncidentError, match=f"line {len(records())}: the file is truncated"):
        load_incident(path)


def test_a_damaged_replica_is_refused(tmp_path: Path) -> None:
    (path := tmp_path / "log.sqlite").write_bytes(b"SQLite format 3\0" + bytes(100))
    with pytest.raises(IncidentError, match="cannot be read"):
        load_incident(path)


def test_an_export_from_a_newer_version_is_refused(tmp_path: Path) -> None:
    path = write_export(tmp_path / "log.jsonl", extended(USER, log_format=LOG_FORMAT + 1))
    with pytest.raises(IncidentError, match="upgrade vmpool"):
        load_incident(path)


@pytest.mark.parametrize("name", ["n2", "master1", "a|b", ""])
def test_a_host_name_that_cannot_be_simulated_is_refused(tmp_path: Path, name: str) -> None:
    ref = installed().hosts[0].ref
    renamed = ev.FieldSet(object_class="host", ref=ref, field="name_label", value=name)
    with pytest.raises(IncidentError, match="rename"):
        load_incident(write_export(tmp_path / "log.jsonl", extended(renamed)))


def test_an_unknown_or_ambiguous_vm_name_is_refused() -> None:
    vm = installed().vm("of-n1")
    pool = installed(ev.FieldSet(object_class="VM", ref=vm.ref, field="name_label", value="of-n2"))
    with pytest.raises(IncidentError, match="has no VM 'of-n1'"):
        pool.vm("of-n1")
    with pytest.raises(IncidentError, match=f"several VMs are named 'of-n2'.*{vm.uuid}"):
        pool.vm("of-n2")
    assert pool.vm(vm.uuid).ref == vm.ref
