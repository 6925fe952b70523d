"""No API method leaves a disk of a VM with deletion protection unprotected (I54).

Each method of the registry is aimed at the VM, its disks, its snapshots and its replica, always from
the same state. A new method that touches the VM's disks fails the test until it is listed here.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.apply.transaction import Draft
from pool_master.core.log.context import Context
from pool_master.core.rules.storage.deletion_protection import vdi_protection_error
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import Role
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import VmRef
from tests.fuzz.method_calls import calls_on
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.facts import ALICE
from tests.support.scopes import Teams, two_teams
from tests.support.spec import bind
from vmpool.simulator.clients.client import Refused

# The methods that may replace or move a protected disk.
REPLACING: Final = {"VM.revert", "VM.fail_over", "VDI.pool_migrate"}


@contextmanager
def protected_vm() -> Iterator[tuple[Teams, list[dict[str, str]]]]:
    """Yield a pool whose VM `web` got a second disk after a snapshot and a replica, and the targets."""
    with two_teams() as teams:
        call, vm, host = teams.pool.call, teams.web, teams.thief_ref
        local: Any = ({"location": "/local"}, "0", "local", "", "file", "user", False, {})
        other_sr, older = call("SR.create", host, *local), call("VM.snapshot", vm, "older")
        copy = call("VDI.create", {**NEW_DISK, "SR": other_sr})
        replica = call("VM.add_replica", older, "replica", {teams.disk_of(older): copy})
        disk = call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
        vbd = call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": vm, "VDI": disk})
        newer = call("VM.snapshot", vm, "newer")
        call("VM.set_blocked_operations", vm, {"destroy": "precious"})
        pbd = teams.pool.record("SR", teams.pool.sr)["PBDs"][0]
        own = {"VM": vm, "VBD": vbd, "VDI": disk, "SR": teams.pool.sr, "PBD": pbd, "host": host}
        others = ({"VM": x, "VDI": disk, "SR": other_sr} for x in (older, newer, replica))
        yield teams, [own, *others]


def state_of(teams: Teams) -> Pool:
    return teams.pool.cluster.masters[0].pool


def disks_in(pool: Pool, vm: str) -> list[Vdi]:
    return [vdi_in(pool, vbd) for vbd in disks_of(pool, pool.vms[VmRef(vm)])]


def effect_of(pool: Pool, vm: str, request: tuple[Any, ...]) -> Pool | None:
    """Return the state after a call and its operations, or None if the call is refused."""
    context = Context(command_id="c", now=datetime_from_us(pool.time_us), actor=ALICE, label="test")
    draft = Draft(pool, context)
    try:
        method, parsed = bind(*request)
        assert method.decide is not None
        draft.add(*method.decide(pool, parsed, context))
    except XenApiError:
        return None
    if draft.pool.operations.keys() <= pool.operations.keys():
        return draft.pool
    with protected_vm() as (teams, _):
        assert teams.web == vm, "the references are the same in each pool"
        with suppress(Refused):
            teams.pool.call(f"Async.{request[0]}" if method.has_async else request[0], *request[1:])
        teams.pool.wait(5.0)
        return state_of(teams)


def test_no_method_leaves_a_protected_disk_unprotected() -> None:
    with protected_vm() as (teams, targets):
        pool, vm, requests = state_of(teams), teams.web, {}
        for parts in targets:
            for request in calls_on(teams, parts, {*CLASS_BY_NAME}, Role.POOL_ADMIN):
                is_aimed = any(value in request for value in parts.values())
                if is_aimed and "blocked_operations" not in request[0]:
                    requests[repr(request)] = request
    before, replacing = disks_in(pool, vm), set()
    for request in requests.values():
        if (after := effect_of(pool, vm, request)) is None:
            continue
        current = disks_in(after, vm)
        lineages = {disk.uuid[-12:] for disk in current}
        assert all(vdi_protection_error(after, [disk.ref]) for disk in current), request
        for disk in before:
            assert disk.uuid[-12:] in lineages or vdi_protection_error(after, [disk.ref]), request
        if [(x.ref, x.config.SR) for x in current] != [(x.ref, x.config.SR) for x in before]:
            replacing.add(request[0])
    assert replacing == REPLACING
