"""A validation does not pass a pool whose hosts work only by themselves, or that ran no guest."""

import errno
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import replace
from itertools import count, permutations
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import Mock

import pytest

from shared.backup.managed_state import OwningJob
from shared.storage.sr_types import ISO, NFS, type_named
from shared.xenapi.enums import JobPurpose
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.validation import Area, Outcome, Report, Selection
from tests.unit.vmpool.cli.xe.fake_pool import TARGET
from vmpool.client.errors import ApiError
from vmpool.client.progress import BackgroundProgress
from vmpool.validation import run, sharing
from vmpool.validation.checks import Check, Context, Series
from vmpool.validation.guest import GuestError
from vmpool.validation.inventory import HostInfo, HostState, Inventory, SrInfo
from vmpool.validation.probe import Probe
from vmpool.validation.runner import RevocableClient

HOSTS: Final = ("h1", "h2", "h3")
SR: Final = SrInfo(
    ref="sr", name="sr", type=type_named(NFS), is_shared=True, plugged=frozenset(HOSTS)
)


class MemoryPool:
    """Three hosts with a shared SR. The checks of hosts, migrations and the whole SR pass."""

    def __init__(self) -> None:
        self.hosts, self.srs = [HostInfo(ref=x, name=x, uuid=x) for x in HOSTS], [SR]
        self.sees: Callable[[str, str], bool] = lambda _reader, _writer: True
        self.without_memory = self.started_on = ""

    def inventory(self, _client: object) -> Inventory:
        return Inventory(hosts=tuple(self.hosts), srs=tuple(self.srs), is_ha_active=True)

    def create_probe(self, _context: object, place: Any) -> object:
        writers = set[str]()
        probe = SimpleNamespace(vm="vm", host=place.host, stop=str, destroy=str)

        def boot() -> None:
            if probe.host == self.without_memory:
                raise ApiError(["HOST_NOT_ENOUGH_FREE_MEMORY", "2", "1"])
            if not all(self.sees(probe.host, writer) for writer in writers):
                raise GuestError("only zeros")

        probe.boot, probe.write = boot, lambda: writers.add(probe.host)
        probe.start = lambda: setattr(self, "started_on", probe.host)
        return probe


class Client(RevocableClient):
    """Answers every call with a new value, as a storage heartbeat does."""

    _answers = map(str, count())

    def login(self) -> None:
        pass

    def _call(self, method: str, parameters: Iterable[Any], key: str = "") -> object:
        return "none" if method == "host.get_fence_status" else next(self._answers)


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> MemoryPool:
    pool = MemoryPool()
    check = Check(area=Area.HOST, subject="", name="", action=lambda _: "", remedy="")
    for name in ("host_series", "sr_series", "migration_series"):
        monkeypatch.setattr(run, name, lambda *_: Series((check,)))
    monkeypatch.setattr(run, "plan_networks", lambda *_, **__: [])
    monkeypatch.setattr(run, "open_client", lambda *_, **__: nullcontext())
    monkeypatch.setattr(run, "read_inventory", pool.inventory)
    monkeypatch.setattr(run, "RevocableClient", Client)
    monkeypatch.setattr(Probe, "create", pool.create_probe)
    return pool


def validate(*hosts: str) -> Report:
    job = OwningJob(JobPurpose.VALIDATION, "job")
    return run.validate(TARGET, BackgroundProgress(), Selection(hosts=hosts), job)


def failures(*hosts: str) -> set[str]:
    return {row.subject for row in validate(*hosts).checks if row.outcome is Outcome.FAILED}


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_healthy_pool_passes(pool: MemoryPool, is_shared: bool) -> None:
    if not is_shared:
        pool.srs = [replace(SR, ref=x, is_shared=False, plugged=frozenset({x})) for x in HOSTS]
    report = validate()
    assert report.has_passed
    assert {x.area for x in report.checks if x.outcome is Outcome.SKIPPED} == {
        Area.NETWORK,
        Area.HA,
    }


@pytest.mark.parametrize(("reader", "writer"), [*permutations(HOSTS, 2)])
def test_each_host_must_read_the_writes_of_each_other_host(
    pool: MemoryPool, reader: str, writer: str
) -> None:
    pool.sees = lambda *pair: pair != (reader, writer)
    assert failures() == failures(reader) == failures(writer) == {f"sr on {reader}"}


def test_a_host_without_memory_does_not_hide_a_copy_of_the_sr(pool: MemoryPool) -> None:
    pool.without_memory, pool.sees = "h1", lambda a, b: (a == "h3") == (b == "h3")
    assert failures() == {"sr on h1", "sr on h3"}


def test_a_host_without_room_for_a_test_vm_fails(pool: MemoryPool) -> None:
    pool.without_memory = "h1"
    assert failures() == {"sr on h1"}
    pool.without_memory = ""
    pool.srs = [
        replace(SR, ref=x, is_shared=False, plugged=frozenset({x}), has_room=x != "h2")
        for x in HOSTS
    ]
    assert failures() == {"h2"}


def add_library(pool: MemoryPool) -> None:
    pool.srs.append(replace(SR, ref="isos", name="isos", type=type_named(ISO)))


@pytest.mark.parametrize(("reader", "writer"), [*permutations(HOSTS, 2)])
def test_each_host_must_open_the_iso_of_each_other_host(
    pool: MemoryPool, monkeypatch: pytest.MonkeyPatch, reader: str, writer: str
) -> None:
    def insert(_drive: str, iso: str) -> None:
        if (pool.started_on, iso) == (reader, writer):
            raise ApiError(["VDI_MISSING", "isos", iso])

    add_library(pool)
    monkeypatch.setattr(sharing, "create_disk", lambda *_, job, **__: job.id)
    monkeypatch.setattr(sharing, "upload", lambda *_, **__: "")
    monkeypatch.setattr(Context, "tasks", Mock(VBD=Mock(insert=insert)))
    assert failures() == {f"isos on {reader}"}


def test_a_read_only_iso_library_is_skipped(
    pool: MemoryPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_library(pool)
    read_only = ApiError(SrBackendFailure(str(errno.EROFS), "", "read-only").description)
    monkeypatch.setattr(sharing, "create_disk", Mock(side_effect=read_only))
    assert {x.outcome for x in validate().checks if "isos" in x.subject} == {Outcome.SKIPPED}


def test_a_run_without_a_guest_fails_although_the_heartbeats_work(pool: MemoryPool) -> None:
    pool.hosts = [replace(x, state=HostState.DISABLED) for x in pool.hosts]
    assert validate().count(Outcome.PASSED) == len(HOSTS)
    assert failures() == {"all hosts"}


def test_a_degraded_host_fails_although_it_runs_guests(pool: MemoryPool) -> None:
    pool.hosts[1] = replace(pool.hosts[1], impairments=("the frame filter has failed",))
    assert (failures(), failures("h1")) == ({"h2"}, set())


def test_an_unplugged_iso_library_fails_and_a_missing_pbd_is_reported(pool: MemoryPool) -> None:
    isos = replace(SR, ref="isos", name="isos", type=type_named(ISO))
    pool.srs.append(replace(isos, plugged=frozenset({"h1"}), unplugged=frozenset({"h2"})))
    rows = {x.subject: x.outcome for x in validate().checks if "isos" in x.subject}
    assert rows == {"isos on h2": Outcome.FAILED, "isos on h3": Outcome.SKIPPED}
