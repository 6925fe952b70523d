"""The locks of a backup store exclude exactly the jobs that would harm each other."""

import fcntl
import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import pytest

from shared.process import retry
from tests.support.backup_store import BackedUpVm
from vmpool.backup.errors import BackupError, BackupNotFound, TargetBusy
from vmpool.backup.store import lock_files
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.lock_files import HELPER_VM_STOP_TIMEOUT_S
from vmpool.backup.store.locks import LOCK_TIMEOUT_S, wait_for_lock

JOBS: Final[dict[str, Callable[[Store], AbstractContextManager[object]]]] = {
    "backup": Store.backup_lock,
    "boot test": Store.boot_test_lock,
    "restore": Store.read_lock,
    "browse": Store.browse_lock,
    "scrub": lambda store: store.scrub_lock("vm"),
    "other scrub": lambda store: store.scrub_lock("other"),
}


class Clock:
    """Replaces the module `time`, and calls `on_sleep` during each wait."""

    def __init__(self) -> None:
        self.now = 0.0
        self.on_sleep: Callable[[], object] = lambda: None

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.on_sleep()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (lock_files, retry):
        time = SimpleNamespace(monotonic=lambda: 1_000.0 + clock.now, sleep=clock.sleep)
        monkeypatch.setattr(module, "time", time)
    return clock


@pytest.fixture
def store(tmp_path: Path) -> Store:
    (store := Store(tmp_path / "backups")).initialize()
    return store


def is_busy(enter: Callable[[], AbstractContextManager[object]]) -> bool:
    try:
        with enter():
            return False
    except TargetBusy:
        return True


def is_prune_blocked(store: Store) -> bool:
    try:
        store.remove([])
    except TargetBusy:
        return True
    return False


def test_only_a_job_of_the_same_kind_is_excluded_and_readers_never_are(store: Store) -> None:
    for first, second in itertools.product(JOBS, repeat=2):
        with JOBS[first](store):
            is_excluded = first == second and first not in ("restore", "browse")
            assert is_busy(partial(JOBS[second], store)) is is_excluded, (first, second)


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("job", JOBS)
def test_a_prune_and_every_job_but_a_running_scrub_exclude_each_other(
    store: Store, job: str
) -> None:
    with JOBS[job](store):
        assert is_prune_blocked(store) is ("scrub" not in job)
        assert store.is_being_scrubbed("vm") is (job == "scrub")
    with (store.directory / ".reading").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert is_busy(lambda: JOBS[job](store))


def is_excluded_by_flock(store: Store, kind: int) -> bool:
    """Return whether version 0.3.0 could not start to read (LOCK_SH) or to prune (LOCK_EX)."""
    with (store.directory / ".reading").open() as lock, suppress(BlockingIOError):
        fcntl.flock(lock, kind | fcntl.LOCK_NB)
        return False
    return True


def test_a_prune_excludes_only_the_readers_of_its_current_vm(store: Store) -> None:
    with store.prune_lock() as lock, lock.exclude_readers("vm"):
        busy = {name for name, job in JOBS.items() if is_busy(partial(job, store))}
        assert busy == {"backup", "scrub"}
        vms = {vm for vm in ("vm", "other", "*") if is_busy(partial(store.read_lock, vm))}
        assert vms == {"vm", "*"}
        assert is_prune_blocked(store)
        assert is_excluded_by_flock(store, fcntl.LOCK_SH)


def test_a_reader_that_enters_during_a_prune_postpones_only_its_own_vm(store: Store) -> None:
    vms = BackedUpVm(store, "read"), BackedUpVm(store, "other")
    expired = [vm.back_up({0: 1}) for vm in vms]

    def prune(_store: Store, _backup: Backup) -> None:
        store.remove(expired, lock=lock)

    with store.prune_lock() as lock:
        with pytest.raises(IncompletePrune) as raised:
            store.with_local_backup(expired[0], prune)
        assert [(x.vm, x.is_postponed) for x in raised.value.problems] == [("read", True)]
        assert store.backups() == expired[:1]
        with pytest.raises(BackupNotFound, match="has been deleted"):
            store.with_local_backup(expired[1], prune)


def test_a_reader_that_outlasts_a_prune_still_excludes_the_prunes_of_older_versions(
    store: Store,
) -> None:
    with ExitStack() as reader:
        with store.prune_lock():
            reader.enter_context(store.read_lock("vm"))
        assert is_excluded_by_flock(store, fcntl.LOCK_EX)
        assert not is_excluded_by_flock(store, fcntl.LOCK_SH)
    assert not is_excluded_by_flock(store, fcntl.LOCK_EX)


def test_an_assistant_prunes_only_beside_a_coordinator_that_does(store: Store) -> None:
    copy = Store(Path(shutil.copytree(store.directory, store.directory.with_name("copy"))))
    for lock, prunes in (store.backup_lock, False), (store.backup_and_prune_lock, True):
        with lock(), store.announce_run("job"):
            assert store.is_run_announced("job")
            assert not store.is_run_announced("other")
            assert not copy.is_run_announced("job")
            with store.join_prune("job") as own, store.join_prune("other") as other:
                assert (own is not None, other) == (prunes, None)
    assert not store.is_run_announced("job")


def test_an_assistant_that_outlives_its_coordinator_still_excludes_readers_and_prunes(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The coordinator is killed, and the assistant is frozen.
    monkeypatch.setattr(lock_files, "_hand_over", lambda *_: None)
    monkeypatch.setattr(lock_files, "LOCK_POLL_INTERVAL_S", 3_600.0)
    with ExitStack() as assistant:
        with store.backup_and_prune_lock(), store.announce_run("job"):
            lock = assistant.enter_context(store.join_prune("job"))
        assert lock is not None
        with lock.exclude_readers("vm"):
            busy = {vm for vm in ("vm", "other", "*") if is_busy(partial(store.read_lock, vm))}
        assert busy == {"vm", "*"}
        assert is_prune_blocked(store)
    assert not is_prune_blocked(store)


def test_the_draft_of_a_live_writer_on_another_master_is_not_deleted(store: Store) -> None:
    with store.draft_directory("vm", "made") as draft:
        with store.read_lock("vm"), store.backup_lock():
            assert draft.exists()
        with store.backup_lock():
            assert not [*draft.parent.iterdir()]


def test_without_locks_on_single_vms_a_prune_excludes_all_readers(store: Store) -> None:
    (store.directory / ".vms" / "file").mkdir(parents=True)
    with store.prune_lock() as lock, lock.exclude_readers("vm"):
        assert is_busy(partial(store.read_lock, "other"))
    assert is_busy(store.backup_and_prune_lock)


def test_the_lock_files_keep_their_names_for_other_versions(store: Store) -> None:
    with ExitStack() as stack:
        for job in JOBS.values():
            stack.enter_context(job(store))
    store.remove([])
    assert sorted(path.name for path in store.directory.glob(".*")) == [
        *(".adding", ".browsing", ".checking", ".pruning", ".reading"),
        *(".scrubbing-other", ".scrubbing-vm", ".vms"),
    ]


@pytest.mark.parametrize("is_obeyed", [True, False])
def test_a_prune_asks_the_helper_vms_to_exit_and_waits_for_a_limited_time(
    store: Store, clock: Clock, is_obeyed: bool
) -> None:
    with ExitStack() as helper:
        is_prune_waiting = helper.enter_context(store.browse_lock())
        assert not is_prune_waiting()
        clock.on_sleep = lambda: helper.close() if is_obeyed and is_prune_waiting() else None

        assert is_prune_blocked(store) is not is_obeyed

    assert clock.now == pytest.approx(0.1 if is_obeyed else HELPER_VM_STOP_TIMEOUT_S, abs=0.11)


def test_a_link_or_directory_in_place_of_a_lock_file_does_not_disable_the_lock(
    store: Store, tmp_path: Path
) -> None:
    (store.directory / ".adding").symlink_to(tmp_path / "elsewhere")
    (store.directory / ".reading").mkdir()
    with store.backup_lock():
        assert is_busy(store.backup_lock)
        assert is_prune_blocked(store)
    assert not (tmp_path / "elsewhere").exists()


def test_without_its_lock_a_backup_fails_a_restore_runs_and_a_scrub_blocks_all_prunes(
    store: Store,
) -> None:
    for name in (".adding", ".scrubbing-vm"):
        (store.directory / name / "file").mkdir(parents=True)
    with pytest.raises(BackupError, match="cannot be locked"), store.backup_lock():
        pass
    with store.scrub_lock("vm"):
        assert is_prune_blocked(store)
    (store.directory / ".reading").unlink()
    (store.directory / ".reading/file").mkdir(parents=True)
    assert not is_busy(store.read_lock)
    with pytest.raises(BackupNotFound), Store(store.directory / "unmounted").read_lock():
        pass


def test_only_an_exclusive_lock_opens_its_file_for_writing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NFS requires that, and read-only media allow nothing else."""
    modes: list[int] = []
    monkeypatch.setattr(fcntl, "flock", lambda x, _: modes.append(fcntl.fcntl(x, fcntl.F_GETFL)))
    with store.boot_test_lock():
        assert [mode & os.O_ACCMODE for mode in modes] == [os.O_RDWR, os.O_RDONLY]


def test_the_leftovers_of_dead_processes_are_deleted_under_the_right_lock(store: Store) -> None:
    with store.draft_directory("vm", "made") as draft, store.scratch_directory() as scratch:
        assert Store(scratch).claims_directory == store.claims_directory == store.directory
        with store.backup_lock():
            assert (draft.exists(), scratch.exists()) == (False, True)
        store.remove([])
        assert not scratch.exists()


@pytest.mark.parametrize("busy_s", [0.0, LOCK_TIMEOUT_S - 2.0, LOCK_TIMEOUT_S + 2.0])
def test_a_lock_is_awaited_for_a_limited_time(clock: Clock, busy_s: float) -> None:
    held: list[float] = []

    @contextmanager
    def lock() -> Iterator[None]:
        if clock.now < busy_s:
            raise TargetBusy("busy")
        held.append(clock.now)
        yield
        held.clear()

    with pytest.raises(TargetBusy) if busy_s > LOCK_TIMEOUT_S else nullcontext():  # noqa: SIM117
        with wait_for_lock(lock):
            assert held == [busy_s]
    assert not held
