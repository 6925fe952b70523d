"""Lets a replaced master learn that it is revoked, from any machine of the pool (I63).

Problem: masters that a recovery or a restore has replaced can return with their disks. They form a
quorum, and would start VMs that the pool runs elsewhere. The masters that they know may be gone.

Mechanism: every machine serves the pool's certificate revocation list (CRL). A master reads it from
all machines that it knows, before it starts and while another master does not respond. It cannot
know the machines that have joined since, so the new masters also send a CRL to its address. A
machine that finds its own certificate in a CRL stores that as a proof, and leaves the pool.

Safety: only a CRL that the pool's CA has signed counts, so no host can make a master leave. A master
that reaches no machine of the pool learns nothing.

When run as a program, the module fails on a revoked machine. systemd then does not start its master.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Final

from pool_master.shell.http.join_tokens import PORT
from shared.process.periodic_jobs import periodic
from vmpool.machine.config.plan import DeployError, Machine, Plan, Revoked
from vmpool.machine.joining.client import unverified_context
from vmpool.machine.joining.messages import API_PORT, REVOCATIONS_PATH
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.probes import Probe, send_probes

# Much shorter than the time in which returning masters elect a leader.
NOTICE_INTERVAL_S: Final = 1.0
# Another owner may have the address after that.
NOTICE_PERIOD_S: Final = 30 * 86_400
# This keeps a notice below the size limit of a request. One serial number is sufficient.
NOTICE_SERIALS_MAX: Final = 20
IDLE_INTERVAL_S: Final = 60.0
QUERY_INTERVAL_S: Final = 10.0
REVOKED: Final = "this machine's keys are revoked: it is no longer in the pool"

# Stops this machine's services permanently.
Leave = Callable[[], Awaitable[None]]


def assert_not_revoked(store: PlanStore) -> None:
    """Raise Revoked if this machine has stored a proof of its revocation."""
    if _revokes(store.revocation_proof(), store):
        raise Revoked(REVOKED)


def receive_revocations(store: PlanStore, crl: bytes) -> bool:
    """Store a CRL from any source if it revokes this machine, and return whether it does."""
    is_revoked = _revokes(crl, store)
    if is_revoked and not _revokes(store.revocation_proof(), store):
        store.store_revocation_proof(crl)
    return is_revoked


def query_revocation(store: PlanStore) -> bool:
    """Return whether this machine is revoked, by its stored proof or by any other machine's CRL."""
    if _revokes(store.revocation_proof(), store):
        return True
    plan = store.read()
    me = store.own_machine(plan)
    # A master serves the CRL on one port and a host on the other, and the roles may have changed.
    others = (x.address for x in plan.members if x != me)
    probes = [Probe(x, port, REVOCATIONS_PATH) for x in others for port in (PORT, API_PORT)]
    bodies = {body for _, body in send_probes(probes, unverified_context()).values()}
    return any(receive_revocations(store, body) for body in bodies)


def _revokes(crl: bytes, store: PlanStore) -> bool:
    if not crl:
        return False
    plan = store.read()
    me = store.own_machine(plan)
    return me is not None and bool(plan.authority.serials_revoked_by(crl) & _telling_serials(me))


def _telling_serials(machine: Machine) -> set[int]:
    """Return the machine's serial numbers, without QEMU's, which libvirt's CRL always lists."""
    return {*machine.serials} - {*machine.qemu_serials}


def revocation_notices(plan: Plan, now_s: float) -> list[Probe]:
    """Return the requests that tell the recently replaced masters of their revocation."""
    taken = {each.address for each in plan.members}
    notices = []
    for each in plan.machines:
        is_recent = each.replaced_at_s > 0 and now_s < each.replaced_at_s + NOTICE_PERIOD_S
        if is_recent and each.address not in taken:
            crl = plan.authority.sign_crl(sorted(_telling_serials(each))[:NOTICE_SERIALS_MAX])
            notices.append(Probe(each.address, PORT, REVOCATIONS_PATH, crl.encode()))
    return notices


class RevocationExchange:
    """The periodic jobs of a master. `is_in_doubt` is true while a master does not respond."""

    def __init__(self, store: PlanStore, is_in_doubt: Callable[[], bool], leave: Leave) -> None:
        self._store, self._is_in_doubt, self._leave = store, is_in_doubt, leave

    @periodic("check for revocation", every_s=QUERY_INTERVAL_S, expected=(OSError,))
    async def query(self) -> None:
        """Ask all machines whether this one is revoked, unless all other masters have denied it."""
        if self._is_in_doubt() and await asyncio.to_thread(query_revocation, self._store):
            await self._leave()

    @periodic("notices to replaced masters", every_s=NOTICE_INTERVAL_S, expected=(OSError,))
    async def notify(self) -> float | None:
        """Send the notices. Return a longer delay if there are none."""
        notices = revocation_notices(await asyncio.to_thread(self._store.read), time.time())
        if not notices:
            return IDLE_INTERVAL_S
        await asyncio.to_thread(lambda: send_probes(notices, unverified_context()))
        return None


def is_this_machine_revoked() -> bool:
    """Return the result of `query_revocation` for a master; False if its files are unusable."""
    with contextlib.suppress(DeployError, OSError):
        return PlanStore().read().has_secrets and query_revocation(PlanStore())
    return False


if __name__ == "__main__":
    sys.exit(REVOKED if is_this_machine_revoked() else 0)
