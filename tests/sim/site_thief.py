"""An attacker who controls one site, and abuses its account at the other site.

Complete replicas must survive the attack for as long as their pool retains them.
"""

import random
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from pool_master.core.rules.managed_state import NO_REPLICA
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.codec import EPOCH, datetime_from_us
from tests.sim.sites_client import SitesClient
from vmpool.client.errors import ClientError

IMPORT: Final = "/import_raw_vdi"
TRIES: Final = 12
GARBAGE: Final = b"\1" * 4_096


def harm(thief: SitesClient, pool: Pool, uuid: str, *, account: str, seed: int) -> None:
    """Make calls that would destroy, change or start something; most are refused."""
    chance = random.Random(seed)
    copy = pool.uuids.get(("VM", uuid), "")
    vms, disks = [*pool.vms], [*pool.vdis] or [""]

    def some_uuid() -> str:
        return str(UUID(int=chance.getrandbits(128), version=4))

    calls: tuple[tuple[Any, ...], ...] = (
        ("VM.destroy", chance.choice(vms)),
        ("VM.revert", chance.choice(vms)),
        ("VM.hard_shutdown", chance.choice(vms)),
        ("VM.start", copy, False, False),
        ("VM.promote_replica", copy),
        ("VM.request_failover", copy, "unplanned-failover"),
        ("VM.retain_replica", chance.choice(vms), 0),
        ("VM.promote_replica", chance.choice(vms)),
        ("VM.set_resume_point", chance.choice(vms), "0", some_uuid()),
        ("VM.replicate_to_pool", copy, account, 0, [1]),
        ("VM.complete_replica", copy, some_uuid(), "2001-01-01T00:00:00Z"),
        ("VM.complete_replica", copy, some_uuid(), "2999-01-01T00:00:00Z"),
        ("VM.set_replica_disks", copy, {}),
        ("VDI.destroy", chance.choice(disks)),
    )
    for _ in range(TRIES):
        with suppress(ClientError):
            thief.call(*chance.choice(calls))
        with suppress(ClientError):
            thief.transfer(IMPORT, {"vdi": chance.choice(disks), "format": "raw"}, GARBAGE)


@dataclass(slots=True)
class Replicas:
    """The complete replicas that a pool has got, with what their disks hold; each stays for so long."""

    kept_for: timedelta
    _known: dict[str, tuple[Vm, list[int]]] = field(default_factory=dict)

    def lost(self, pool: Pool, held: Any) -> list[str]:
        """Return what has been lost of them too early; `held` returns what a VM's disks hold."""
        now, lost = datetime_from_us(pool.time_us), []
        for ref, (copy, content) in list(self._known.items()):
            found = pool.vms.get(copy.ref)
            if copy.snapshot_time + self.kept_for <= now:
                del self._known[ref]
            elif found is None or not (found.held_replica or NO_REPLICA).copied:
                lost.append(f"the replica {copy.config.name_label} was deleted too early")
            elif held(found) != content:
                lost.append(f"the replica {copy.config.name_label} has changed")
        for vm in list(pool.vms.values()):
            replica = vm.held_replica or NO_REPLICA
            if vm.is_a_snapshot and replica.copied and replica.kept_until != EPOCH:
                self._known.setdefault(vm.ref, (vm, held(vm)))
        return lost
