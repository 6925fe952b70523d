"""Compares the generation in each SR with the one in the event log, and advances both (I62).

Problem: storage can be restored from a snapshot, or replaced by an older copy. Its guests would
start from old data, and backups and merges would destroy the newer data that remains.

Mechanism: a host that has changed an SR replaces the SR's stamp with the next one, which the leader
has signed. It does so after a storage operation, when a guest starts or stops, and every
ADVANCE_INTERVAL_S while guests can write. The host then reports the stamp, and the log records its
number. A host reads the stamp before each command that uses the SR, and periodically.

- A lower number than in the log is a rollback. The SR is blocked (storage/sr_rollback.py).
- So is the number of a copy that a user has abandoned for an older one.
- A stamp of this pool that this log cannot have issued shows that the log was rewound.
- Any other higher number is recorded. Its report was lost, or another pool has used the SR.

Safety: the SR is written first, so a crash or a failed write leaves it at or one above the log's
number. A reading is compared with the number that its host knew before the read, so a concurrent
advance does not look like a rollback.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from pool_master.core.log import events as ev
from pool_master.core.log import generation_events as gev
from pool_master.core.log.authentication import is_before_restore
from pool_master.core.log.context import Context
from pool_master.core.reconciler.rewound import decide_log_rewound
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import can_access_sr, disks_of, pbd_of, vdi_in
from pool_master.core.rules.storage.generations import (
    Stamp,
    generation_of,
    is_own,
    issue_stamp,
    parse_stamp,
)
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_generation import SrRollback
from pool_master.core.state.storage import Sr
from pool_master.core.state.vm import Vm
from pool_master.core.storage.expected_generations import expected_generation
from shared.protocol.sr_generations import (
    ExpectedGeneration,
    GenerationRequest,
    GenerationResponse,
)
from shared.xenapi.enums import StorageOperation, VbdMode
from shared.xenapi.refs import NULL_HOST, HostRef, PbdRef, SrRef

# The periods are the same for all SRs, so that one event can record their generations.
ADVANCE_INTERVAL_S: Final = 300


class Leadership(NamedTuple):
    """The current leader's ID in its stamps, and the event sequence at which its term began."""

    id: str
    first_sequence: int


class Asker(NamedTuple):
    """The host that sends a request, and the leader that decides it."""

    host: HostRef
    leader: Leadership


def decide_reading(
    pool: Pool, asker: Asker, request: GenerationRequest, context: Context
) -> list[ev.Event]:
    """Return the events that follow from the stamp that a host has read in an SR, if any."""
    sr, reading = next(iter(_named_sr(pool, asker.host, request.sr_uuid)), None), request.reading
    if sr is None or reading is None or not may_answer(pool, asker.host):
        return []
    known, stamp = generation_of(pool, sr.uuid), parse_stamp(reading.stamp)
    if reading.revision != known.revision:
        return []
    if known.number < stamp.number <= known.abandoned:
        return _detect_rollback(pool, asker.host, sr, stamp)
    # If the log was rewound together with the SR, only the host knows of the later generation.
    earlier = parse_stamp(reading.earlier_stamp)
    is_lost = earlier.number > max(stamp.number, known.number, known.abandoned)
    latest = earlier if is_lost and is_own(pool, sr.uuid, earlier) else stamp
    events: list[ev.Event] = []
    if latest.number > known.number:
        if _is_from_lost_records(pool, sr, latest, asker.leader):
            evidence = f"the SR {sr_name(pool, sr)} has had a later generation than the event log"
            return decide_log_rewound(pool, context, evidence, seen_term=latest.term)
        events.append(
            gev.SrGenerationsAdvanced(generations={sr.uuid: (latest.number, latest.time_s)})
        )
    if latest != stamp or stamp.number < min(known.number, reading.number):
        return [*events, *_detect_rollback(pool, asker.host, sr, stamp)]
    # A lower number is harmless here: the SR has advanced since the host read it.
    if (
        stamp.number >= known.number
        and sr.rollback
        and _speaks_for(pool, asker.host, sr, sr.rollback)
    ):
        events.append(gev.SrRollbackEnded(sr=sr.ref))
    return events


def _detect_rollback(pool: Pool, host: HostRef, sr: Sr, stamp: Stamp) -> list[ev.Event]:
    old = sr.rollback
    if old is not None and (old.number == stamp.number or not _speaks_for(pool, host, sr, old)):
        return []
    rollback = SrRollback(host=host, number=stamp.number, issued_at=stamp.issued_at)
    return [gev.SrRollbackDetected(sr=sr.ref, rollback=rollback)]


def _speaks_for(pool: Pool, host: HostRef, sr: Sr, rollback: SrRollback) -> bool:
    """Return whether the host's reading replaces the one that has revealed the rollback.

    Two hosts can see different copies of a shared SR, if only one has mounted a new server.
    """
    finder = rollback.host
    is_present = finder in pool.hosts and pool.is_reachable(finder)
    return host == finder or not (is_present and can_access_sr(pool, finder, sr.ref))


def _is_from_lost_records(pool: Pool, sr: Sr, stamp: Stamp, leader: Leadership) -> bool:
    """Return whether this pool has issued the stamp in a part of its log that it no longer has.

    An earlier leader issued its stamps before the current term began.
    """
    if not is_own(pool, sr.uuid, stamp) or is_before_restore(pool, stamp.term):
        return False
    is_too_late = stamp.leader != leader.id and stamp.sequence >= leader.first_sequence
    return is_too_late or stamp.number > generation_of(pool, sr.uuid).next_number


def may_answer(pool: Pool, host: HostRef) -> bool:
    """Return whether the host may get a response, which would let its waiting commands run.

    A restored pool first waits until the host has cancelled the commands of earlier terms.
    """
    return host in pool.hosts and host not in pool.unconfirmed_hosts and not pool.awaits_new_term


def answer(
    pool: Pool, asker: Asker, request: GenerationRequest, context: Context
) -> GenerationResponse:
    """Return the response to a request, in the state that the events of its reading have left."""
    host = asker.host
    if request.sr_uuid:
        srs, reading = _named_sr(pool, host, request.sr_uuid), request.reading
        # If the SR has advanced since the reading, that generation includes the host's change.
        number = generation_of(pool, request.sr_uuid).number
        is_latest = reading is None or parse_stamp(reading.stamp).number == number
        due = {sr.ref for sr in srs if request.is_changed and is_latest}
    elif request.stopped_vm:
        vm = pool.vm_of_uuid(request.stopped_vm)
        written = _written_srs(pool, [vm] if vm and vm.resident_on in {host, NULL_HOST} else [])
        srs, due = [sr for sr in _plugged_srs(pool, host) if sr.ref in written], set()
    else:
        srs = _plugged_srs(pool, host)
        due = _due_srs(pool, host, srs, context)

    def expect(sr: Sr) -> ExpectedGeneration | None:
        is_due = sr.ref in due and sr.rollback is None
        stamp = (
            issue_stamp(pool, sr.uuid, leader=asker.leader.id, now=context.now) if is_due else ""
        )
        return expected_generation(pool, sr, host, next_stamp=stamp)

    return GenerationResponse(srs=tuple(filter(None, map(expect, srs))))


def _named_sr(pool: Pool, host: HostRef, uuid: str) -> list[Sr]:
    """Return the SR with this UUID if it has disks, and the host has plugged it or is doing so."""
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", uuid), "")))
    if sr is None or type_of(sr).has_isos or (pbd := pbd_of(pool, sr.ref, host)) is None:
        return []
    is_plugging = StorageOperation.PLUG in sr.current_operations.values()
    return [sr] if pbd.currently_attached or is_plugging else []


def _plugged_srs(pool: Pool, host: HostRef) -> list[Sr]:
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host))
    srs = (pool.srs[pbd.SR] for pbd in pbds if pbd.currently_attached)
    return [sr for sr in srs if not type_of(sr).has_isos]


def _due_srs(pool: Pool, host: HostRef, srs: list[Sr], context: Context) -> set[SrRef]:
    """Return the SRs that the host's guests can write to, and that have not advanced this period."""
    period = context.now.timestamp() // ADVANCE_INTERVAL_S
    times = {sr.ref: generation_of(pool, sr.uuid).issued_at.timestamp() for sr in srs}
    old = {ref for ref, time_s in times.items() if time_s // ADVANCE_INTERVAL_S != period}
    guests = (pool.vms[ref] for ref in pool.residents_of(host))
    return old and old & _written_srs(pool, (vm for vm in guests if vm.resident_on == host))


def _written_srs(pool: Pool, vms: Iterable[Vm]) -> set[SrRef]:
    vbds = (vbd for vm in vms for vbd in disks_of(pool, vm) if vbd.config.mode is VbdMode.RW)
    return {vdi_in(pool, vbd).config.SR for vbd in vbds}
