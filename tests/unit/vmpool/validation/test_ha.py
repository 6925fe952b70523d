"""An HA check passes only on evidence that the mechanism works now."""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import Mock

import pytest

from shared.backup.managed_state import OwningJob
from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from shared.storage.sr_types import type_named
from shared.xenapi.enums import FenceStatus, JobPurpose
from shared.xenapi.validation import Outcome
from vmpool.client.errors import ApiError
from vmpool.validation import ha
from vmpool.validation.checks import CheckFailed, CheckSkipped, Context
from vmpool.validation.inventory import HostInfo, Inventory, SrInfo

HOST: Final = HostInfo(ref="h1", name="host1")
READERS: Final = (HostInfo(ref="h2", name="host2"), HostInfo(ref="h3", name="host3"))
POOL: Final = Inventory(hosts=(HOST, *READERS), srs=(), is_ha_active=True)


def outcome_of(name: str, answer: Callable[..., str], host: HostInfo = HOST) -> Outcome:
    """Run one HA check in a pool whose API is `answer(method, *parameters)`."""
    (check,) = (x for x in ha.ha_series(host, READERS, POOL).checks if x.name == name)
    client: Any = SimpleNamespace(call=answer)
    job = OwningJob(JobPurpose.VALIDATION, "job")
    try:
        check.action(Context(client=client, job=job, isolate=lambda step, _: step(client)))
    except CheckFailed:
        return Outcome.FAILED
    except CheckSkipped:
        return Outcome.SKIPPED
    return Outcome.PASSED


@pytest.mark.parametrize("status", FenceStatus)
def test_a_fence_device_must_report_that_the_power_is_on(status: FenceStatus) -> None:
    expected = {FenceStatus.ON: Outcome.PASSED, FenceStatus.NONE: Outcome.SKIPPED}
    assert outcome_of("fence device", lambda *_: status) is expected.get(status, Outcome.FAILED)


@pytest.mark.parametrize("state", WatchdogState)
def test_a_watchdog_passes_only_if_it_is_armed_and_its_process_runs(state: WatchdogState) -> None:
    host = replace(HOST, watchdog=KernelWatchdog(state=state))
    is_armed = state in {WatchdogState.HARDWARE, WatchdogState.SOFTDOG}
    assert (outcome_of("watchdog", str, host) is Outcome.PASSED) == is_armed
    assert outcome_of("watchdog", str, replace(host, has_watchdog_process=False)) is Outcome.FAILED


def test_a_storage_heartbeat_must_change_as_another_host_reads_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ha, "HEARTBEAT_TIMEOUT_S", 0.0)
    ids = map(str, count())

    def only_local(_method: str, reader: str, _peer: str) -> str:
        return next(ids) if reader == HOST.ref else ""

    def stale_on_host3(_method: str, reader: str, _peer: str) -> str:
        return "old" if reader == "h3" else next(ids)

    def without_storage(*_: str) -> str:
        raise ApiError(["FEATURE_RESTRICTED", "storage heartbeat"])

    assert outcome_of("storage heartbeat", lambda *_: next(ids)) is Outcome.PASSED
    assert outcome_of("storage heartbeat", lambda *_: "old") is Outcome.FAILED
    assert outcome_of("storage heartbeat", only_local) is Outcome.FAILED
    assert outcome_of("storage heartbeat", without_storage) is Outcome.SKIPPED
    assert outcome_of("storage heartbeat", stale_on_host3) is Outcome.FAILED


@pytest.mark.parametrize(
    ("types", "advice"),
    [(("iso",), "connect them to an SR"), (("rbd", "iso"), "plug rbd"), (("nfs",), "plug nfs")],
)
def test_only_a_pool_without_shared_storage_is_advised_to_add_some(
    types: tuple[str, ...], advice: str
) -> None:
    srs = (
        SrInfo(ref=x, name=x, type=type_named(x), is_shared=True, plugged=frozenset())
        for x in types
    )
    _, check, _ = ha.ha_series(HOST, READERS, replace(POOL, srs=tuple(srs))).checks
    context = Mock()
    context.api.host.read_storage_heartbeat.side_effect = ApiError(["FEATURE_RESTRICTED"])
    with pytest.raises(CheckSkipped) as skip:
        check.action(context)
    assert advice in skip.value.remedy
