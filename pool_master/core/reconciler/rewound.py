"""Treats a pool whose event log was rewound as a restored pool (I61).

A master that starts from an older image of its disk has the same problem as a pool that was
restored from a backup, so restored.py verifies both. Only the term differs: a restore raises it
while no master runs. Here, the leader records the term that is needed, and steps down.
"""

from dataclasses import replace
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.hosts.membership import create, host_ref_of
from pool_master.core.log import events as ev
from pool_master.core.log.authentication import is_before_restore
from pool_master.core.log.context import Context
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr
from pool_master.core.storage.pbd import schedule_plug
from shared.alerts import catalog
from shared.protocol.codec import datetime_to_us
from shared.protocol.messages import LeaseRequest
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.refs import PbdRef, derive

# Hosts ignore a leader whose term is older than the newest that they have seen. This exceeds the
# number of terms that can have passed since a backup.
TERMS_SKIPPED: Final = 1 << 32


def term_after_restore(last_term: int, now_us: int) -> int:
    """Return a term above those of all lost records.

    The same backup can be restored twice. Only the time then exceeds the terms and incarnations
    that have followed the first restore.
    """
    return max(last_term + TERMS_SKIPPED, now_us)


def decide_log_rewound(
    pool: Pool, context: Context, evidence: str, *, seen_term: int = 0
) -> list[ev.Event]:
    """Return the events that begin the verification of a pool whose log lacks its end.

    The result is empty if that was decided already, and the pool waits for its next term.

    Args:
        evidence: a clause for the alert, which says what has revealed the loss.
        seen_term: the term of that evidence, which must be authentic.
    """
    if pool.awaits_new_term:
        return []
    now_us = datetime_to_us(context.now)
    term = term_after_restore(max(pool.term, seen_term), now_us)
    restored = decide_pool_restore(
        pool,
        # The clock of a master from an image can be behind that of an earlier restore.
        incarnation_min=term // 1_000,
        backup_owner=derive(f"{term}/{now_us}", "backup owner"),
        term_min=term,
        evidence=evidence,
    )
    text = (
        f"The event log has lost its latest changes: {evidence}. A master was probably started "
        "from an older image of its disk. The pool verifies its guests and disks, as after a "
        "restore. Guests keep running. `vmpool pool restore-report` shows the result. See "
        "docs/how-to/runbook/older-image.md."
    )
    alert_type = catalog.POOL_LOG_REWOUND
    alert = new_alert_event(
        f"{alert_type}/{term}", alert_type, text, cls=MessageClass.POOL, obj_uuid=pool.record.uuid
    )
    return [*restored, alert]


def may_be_lost_host(pool: Pool, host_uuid: str) -> bool:
    """Return whether the log has no record of a lease of this host, or of its removal."""
    host = pool.host_of_uuid(host_uuid)
    return not (host_uuid in pool.record.forgotten_hosts or (host and host.has_been_live))


def decide_lost_mark(pool: Pool, context: Context, request: LeaseRequest) -> list[ev.Event]:
    """Return the events for a request with an authentic mark of a record that the log lacks.

    A host that has joined in the lost records is taken back, on an installed pool as soon as the
    machine service has recorded it. It shares a verification that no host has completed yet.
    Otherwise it begins a new one if it may have guests, and else joins as a new host.
    """
    uuid, mark, machines = request.host, request.log_mark, pool.record.machines
    assert mark is not None
    host, draft = pool.host_of_uuid(uuid), Draft(pool, context)
    name = host.name_label if host else machines.get(uuid, {}).get("name", uuid)
    is_found = may_be_lost_host(pool, uuid) and bool(host or uuid in machines or not machines)
    if is_found:
        draft.add(*create(pool, uuid, name_label=name))
    is_late = is_found and request.may_have_guests and not _awaits_all_hosts(pool)
    if is_late or not is_before_restore(pool, mark.term):
        evidence = f"the host {name} has seen record {mark.position}, which this event log lacks"
        draft.add(*decide_log_rewound(draft.pool, context, evidence, seen_term=mark.term))
    if is_found and _awaits_all_hosts(draft.pool):
        draft.add(ev.HostFoundAfterRestore(host=host_ref_of(uuid)))
        # Its guests may be using these SRs. Other hosts would preempt its key on a LUN.
        for sr in (x for x in pool.srs.values() if x.shared and _is_plugged(pool, x)):
            own = replace(context, command_id=f"{context.command_id}/{sr.uuid}")
            draft.add(*schedule_plug(draft.pool, host_ref_of(uuid), sr, own))
    return draft.events


def needs_readmission(pool: Pool, request: LeaseRequest) -> bool:
    """Return whether a mark from before the last restore can still change anything for its host."""
    is_unknown = pool.host_of_uuid(request.host) is None
    is_relevant = is_unknown or request.may_have_guests or _awaits_all_hosts(pool)
    return may_be_lost_host(pool, request.host) and is_relevant


def _is_plugged(pool: Pool, sr: Sr) -> bool:
    return any(pool.pbds[PbdRef(x)].currently_attached for x in pool.linked_refs("SR.PBDs", sr.ref))


def _awaits_all_hosts(pool: Pool) -> bool:
    members = {host.ref for host in pool.hosts.values() if host.has_been_live}
    return bool(pool.unconfirmed_hosts) and members.issubset(pool.unconfirmed_hosts)


@call(command, role=Role.POOL_ADMIN, of="pool")
def declare_rewound(pool: Pool, context: Context) -> list[ev.Event]:
    """vmpool extension: verify the guests and disks, because a master has run from an older image.

    The pool normally detects that itself. Unfinished tasks fail, and no operation starts until all
    hosts have reported their guests. The pool verifies them as after a restore, and a new term
    begins. See docs/how-to/runbook/older-image.md.
    """
    return decide_log_rewound(pool, context, "an administrator has called pool.declare_rewound")
