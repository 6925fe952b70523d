"""Takes back a machine that has joined after the image or the backup from which the plan comes.

Problem: nats-server admits only the machines in the plan. A host that the plan has lost cannot
reach the leader, and must kill its guests when the pool continues without it.

Mechanism: each machine has its entry of the plan, signed with a key that only masters have. It
shows that proof to a master that has rejected it, and the master adds the entry again. The leader
meanwhile waits for the host (pool_master/shell/hosts/log_marks.py).

Safety:
- The request must be signed with the entry's key, and a revoked machine stays revoked.
- The plan may have lost the machine's revocation too. A machine that has learned of it shows no
  proof, and the proof of any other expires, because the masters no longer renew it.
- A master takes no machine back from a pool whose other masters it does not know, because that
  pool may still run. After a restore, the administrator has confirmed that they are off.
- A master's machine returns only as the second of two, which has no log store.
"""

import hmac
import time
from typing import Final

import msgspec
from msgspec.structs import replace

from vmpool.machine.config.plan import (
    DAY_S,
    DeployError,
    Membership,
    Plan,
    admit,
    membership_signature,
    with_revocations,
)

# Masters that fail on a Friday can be restored on Monday.
PROOF_DAYS_MAX: Final = 3


def read_proof(plan: Plan, proof: str) -> Membership:
    """Return the content of a result of `membership_proof`.

    Raises:
        DeployError: this pool has not signed the proof, or it has expired.
    """
    signature, _, text = proof.partition(" ")
    if not hmac.compare_digest(signature.encode(), membership_signature(plan, text).encode()):
        raise DeployError("this machine is not in the pool")
    membership = msgspec.json.decode(text, type=Membership)
    if time.time() // DAY_S > membership.day + PROOF_DAYS_MAX:
        raise DeployError(
            "this machine is not in the pool, and has been away too long: join it again"
        )
    return membership


def with_returned_machine(plan: Plan, membership: Membership) -> Plan:
    """Return the plan with a lost machine in its former role; unchanged if it has that machine.

    Raises:
        DeployError: the machine had other masters, or a member has its name or address.
    """
    machine, known = replace(membership.machine, is_added=False), {x.uuid for x in plan.machines}
    if machine.uuid in known:
        return plan
    current, former = {x.uuid for x in plan.master_machines}, set(membership.masters)
    if machine.uuid in former:
        if plan.arbiter and plan.lacks_masters and former == {*current, machine.uuid}:
            return with_revocations(admit(plan, machine))
    elif former <= known or former.isdisjoint(current):
        # A pool that lacks masters would otherwise promote the host.
        admitted = admit(replace(plan, masters=0), machine)
        return with_revocations(replace(admitted, masters=plan.masters))
    raise DeployError(
        "this machine is not in the pool, whose plan predates a change of its masters: see "
        "docs/how-to/runbook/older-image.md"
    )
