"""The checks of high availability. They only read, and never fence or reboot a host."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from shared.hardware.host_facts import WatchdogState
from shared.xenapi.enums import FenceStatus
from shared.xenapi.validation import Area
from vmpool.client.errors import ApiError
from vmpool.validation.checks import (
    Check,
    CheckFailed,
    CheckSkipped,
    Context,
    Series,
    list_hosts,
    poll,
    sentence,
)
from vmpool.validation.inventory import HostInfo, Inventory, SrInfo

# A host writes its heartbeat every 2 s.
HEARTBEAT_TIMEOUT_S: Final = 30.0
_FENCE_FAULTS: Final = {
    FenceStatus.OFF: "the device reports that the power is off, although the host is running",
    FenceStatus.MISWIRED: "the device is not trusted, because it has reported the running host as off",
    FenceStatus.FAILED: "the fence agent has failed or timed out; the leader's service log has its "
    "output in the entry fencing.failed",
}


def ha_series(host: HostInfo, readers: Sequence[HostInfo], inventory: Inventory) -> Series:
    """Return the HA checks of a host. `readers` are the hosts that read its storage heartbeat."""
    check, is_ha_active = partial(Check, area=Area.HA, subject=host.name), inventory.is_ha_active
    check_heartbeat = partial(_check_heartbeat, host, readers, inventory.srs)
    checks = (
        check(
            name="watchdog",
            action=partial(_check_watchdog, host) if is_ha_active else _skip_without_ha,
            remedy=f"Run `vmpool doctor` on {host.name}.",
        ),
        check(
            name="storage heartbeat",
            action=check_heartbeat if is_ha_active else _skip_without_ha,
            remedy="Check that both hosts have the same shared storage, and can write to it.",
        ),
        check(
            name="fence device",
            action=partial(_check_fence_device, host),
            remedy="Correct the host's device in fence.toml: see docs/how-to/fence-agents.md.",
        ),
    )
    return Series(checks)


def _skip_without_ha(_context: Context) -> str:
    raise CheckSkipped(
        "high availability is disabled or paused", "Run `vmpool ha enable`, and validate again."
    )


def _check_watchdog(host: HostInfo, _context: Context) -> str:
    if not host.has_watchdog_process:
        raise CheckFailed("no watchdog process stops the guests if the agent hangs")
    watchdog = host.watchdog
    summary = f"the watchdog process runs; kernel watchdog: {watchdog.summary}"
    if watchdog.is_armed:
        return summary
    remedy = sentence(watchdog.remedy or "give the host a kernel watchdog or a fence device")
    if watchdog.state is WatchdogState.UNAVAILABLE:
        raise CheckFailed(summary, remedy)
    raise CheckSkipped(summary, remedy)


def _check_heartbeat(
    host: HostInfo, readers: Sequence[HostInfo], srs: Sequence[SrInfo], context: Context
) -> str:
    if not readers:
        raise CheckSkipped("no other host can read the heartbeat", "Add a host to the pool.")

    def read(by: HostInfo) -> str:
        try:
            return context.api.host.read_storage_heartbeat(by.ref, host.ref)
        except ApiError as error:
            if error.code != "FEATURE_RESTRICTED":
                raise
            raise _without_heartbeat(by, srs) from error

    read(host)
    # The first heartbeat may be old, so only a change proves anything.
    first, waiting, skips = dict[str, str](), [*readers], list[CheckSkipped]()

    def is_finished(reader: HostInfo) -> bool:
        try:
            found = read(reader)
        except CheckSkipped as skip:
            skips.append(skip)  # The other readers can still find a fault.
            return True
        return bool(found) and first.setdefault(reader.ref, found) != found

    def have_all_read() -> bool:
        waiting[:] = [reader for reader in waiting if not is_finished(reader)]
        return not waiting

    if not (have_all_read() or poll(have_all_read, HEARTBEAT_TIMEOUT_S)):
        raise CheckFailed(
            f"no new heartbeat of {host.name} was read from the shared storage within "
            f"{HEARTBEAT_TIMEOUT_S:.0f} s on {list_hosts([x.name for x in waiting])}"
        )
    if skips:
        raise skips[0]
    names = list_hosts([reader.name for reader in readers])
    return f"its heartbeats are read from the shared storage on {names}"


def _without_heartbeat(host: HostInfo, srs: Sequence[SrInfo]) -> CheckSkipped:
    """Return the reason why a host has no storage heartbeat, with the advice for these SRs."""
    reason = f"{host.name} has no storage heartbeat"
    shared = [sr for sr in srs if sr.is_shared and not sr.type.has_isos]
    if suitable := [sr.name for sr in shared if sr.type.can_hold_heartbeat]:
        return CheckSkipped(reason, f"Update all hosts, and plug {suitable[0]} on each of them.")
    return CheckSkipped(
        reason,
        "Update all hosts, and connect them to an SR on NFS, a shared directory, a SAN or "
        "Ceph, so that guests survive an outage of the management network.",
    )


def _check_fence_device(host: HostInfo, context: Context) -> str:
    status = FenceStatus(context.api.host.get_fence_status(host.ref))
    if status is FenceStatus.NONE:
        raise CheckSkipped(
            "the host has no fence device",
            "Fence devices are optional: see docs/how-to/fence-agents.md.",
        )
    if status is not FenceStatus.ON:
        raise CheckFailed(_FENCE_FAULTS[status])
    return "the device reports that the power is on"
