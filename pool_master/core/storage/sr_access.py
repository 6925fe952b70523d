"""Decides a host's request for an SR on a shared LUN: its key, its volumes and the metadata lock.

Problem: hosts share a volume group without a cluster lock manager, and a host that was declared
dead can still write to the LUN.

Mechanism: a host sends its complete state for the SR, and waits for the response. The decision has
four steps. It records what the host has released. It records the fencing of hosts whose keys the
requester has found to be gone. It issues a key if the requester has none. Finally it grants the
claims and the lock that have no conflict (rules/storage/sr_access.py). If a dead host is in the
way, the decision revokes that host's key, and the response orders the requester to preempt it. So
it does for a live host that has no path to the LUN, and has stopped the volume's guest
(docs/design/leases-and-fencing.md#a-live-host-loses-its-storage). Requests for SRs in Ceph are passed
to ceph_access.py.

Safety:
- The response is sent only after the events are in the log (I21), so every leader knows every
  grant. The caller discards a request that a newer one has overtaken.
- A fenced host keeps its record until another host needs a volume or the lock. That grant removes
  the entry, and the fenced host gets no key while it has a mapping that is not in its record (I43).
- A key is not preempted until its registration has ended, because a delayed registration would undo
  the preemption. The host reports that end. For a dead host, it takes a proof that the host is off.
- A restore of the log deletes all records. A host whose key is still on the LUN was never fenced,
  so its state is adopted. Nothing is granted until all other keys are adopted or preempted.
"""

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log.context import Context
from pool_master.core.rules.storage import sr_access as rules
from pool_master.core.rules.storage.disks import pbd_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState, SrAccess
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage import reservation_keys as keys
from pool_master.core.storage.ceph_access import CephDecision
from shared.protocol.sr_access import SrRequest, SrResponse, Verdict
from shared.storage.luns import CLEAR_KEYS, Reservation
from shared.xenapi.errors import DiskLocked, SrBusy, VdiInUse, XenApiError
from shared.xenapi.refs import HostRef, SrRef, derive


class SrDecision(NamedTuple):
    """The events that a request causes, and the response to send once they are in the log."""

    events: list[ev.Event]
    response: SrResponse


def decide_sr_request(
    pool: Pool, host: HostRef, request: SrRequest, context: Context, *, has_turn: bool = True
) -> SrDecision:
    """Decide a host's request for one SR.

    A request is ignored unless it is addressed to this term, and comes from the run of the agent
    that the log knows. `has_turn` is False if another host has waited longer for the lock.
    """
    record = pool.hosts.get(host)
    sender = (request.term, request.journal, request.epoch)
    if record is None or sender != (pool.term, record.journal, record.epoch):
        return SrDecision([], SrResponse(term=pool.term))
    draft = Draft(pool, context)
    if _is_in_ceph(pool, request.sr_uuid):
        response = CephDecision(draft, host, request).respond()
    else:
        response = _Decision(draft, host, request).respond(has_turn=has_turn)
    return SrDecision(draft.events, response)


def _is_in_ceph(pool: Pool, sr_uuid: str) -> bool:
    """Return whether the SR is in Ceph. Records can outlive the pool's record of the SR."""
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", sr_uuid), "")))
    if sr is not None:
        return type_of(sr).needs_blocklisting
    return any(access.is_in_ceph for access in pool.sr_access.get(sr_uuid, ()))


def decide_fenced_without_key(pool: Pool, host: HostRef, evidence: str) -> list[ev.Event]:
    """Return the events that fence a host that is confirmed to be off from LUNs without keys.

    On other LUNs the confirmation only ends a registration. The key is still preempted, which also
    protects against a wrong confirmation.
    """
    return [
        access.event(aev.SrRegistrationEnded)
        if access.key
        else access.event(aev.SrHostFenced, evidence=evidence)
        for access in rules.unpreemptible_accesses(pool, host)
    ]


def _refusal(error: XenApiError, *, is_final: bool = False) -> Verdict:
    return Verdict(error=tuple(error.description), is_final=is_final)


def _device_config(pool: Pool, host: HostRef, sr_uuid: str) -> dict[str, str] | None:
    """Return the settings with which the host attaches or creates the SR, or None."""
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", sr_uuid), "")))
    if sr is not None:
        pbd = pbd_of(pool, sr.ref, host) if type_of(sr).needs_fencing else None
        return None if pbd is None else pbd.device_config
    for operation in pool.in_flight(StorageOperationRecord).values():
        is_creating = operation.host == host and derive(operation.identity, "SR") == sr_uuid
        if is_creating and isinstance(operation.arguments, args.NewSr):
            return operation.arguments.device_config
    return None


class _Decision:
    """Adds the events for one request to a draft, and builds the response."""

    def __init__(self, draft: Draft, host: HostRef, request: SrRequest) -> None:
        self._draft, self._host, self._request = draft, host, request
        self._pool, self._sr_uuid = draft.pool, request.sr_uuid

    @property
    def _own(self) -> SrAccess | None:
        return rules.access_of(self._pool, self._sr_uuid, self._host)

    @property
    def _records(self) -> tuple[SrAccess, ...]:
        return self._pool.sr_access.get(self._sr_uuid, ())

    def respond(self, *, has_turn: bool) -> SrResponse:
        """Decide the request, and return the response."""
        request, lun = self._request, self._request.lun
        self._record_state()
        if request.is_leaving:
            return self._leave()
        config = _device_config(self._pool, self._host, self._sr_uuid)
        if config is None and self._own is None:
            return replace(self._refuse("has no PBD for the SR", is_final=True), is_unknown=True)
        if lun is None:
            return self._refuse("cannot read the LUN; check its paths")
        self._adopt(lun)
        self._record_fencing(lun)
        if refusal := self._admit(lun, may_clear_keys=CLEAR_KEYS in (config or {})):
            return refusal
        own = self._own
        assert own is not None
        access = self._check_lun(own, lun)
        claims = tuple(self._claim(x) for x in request.claims if not access.error)
        wants_lock = request.wants_lock and not (request.holds_lock or access.error)
        lock = self._lock(has_turn=has_turn) if wants_lock else None
        return SrResponse(
            term=self._pool.term,
            access=access,
            key=own.key,
            preempt=keys.check_keys(self._pool, self._sr_uuid, lun).preempt,
            revoked=keys.revoked_keys(self._pool, self._sr_uuid),
            claims=claims,
            lock=lock,
        )

    def _refuse(self, why: str, *, is_final: bool = False) -> SrResponse:
        error = SrBusy(f"{self._name(self._host)} {why}")
        return SrResponse(term=self._pool.term, access=_refusal(error, is_final=is_final))

    def _name(self, host: HostRef) -> str:
        record = self._pool.hosts.get(host)
        return "a removed host" if record is None else record.name_label

    # --- the requester's own state

    def _record_state(self) -> None:
        """Record the volumes and the lock that the host has released, and its key's registration.

        Unless the host's key is revoked, this also records the mappings that the log does not know,
        and the volumes that the host has stopped writing.
        """
        own, active, lun = self._own, self._request.active, self._request.lun
        if own is None:
            return
        if (
            own.is_registering
            and lun is not None
            and own.key in lun.keys
            and not lun.is_registering
        ):
            self._draft.add(own.event(aev.SrRegistrationEnded))
        if released := tuple(name for name in own.volumes if name not in active):
            self._draft.add(own.event(aev.VolumesDeactivated, volumes=released))
        found = {name: writes for name, writes in active.items() if name not in own.volumes}
        found |= {x: False for x, writes in active.items() if own.volumes.get(x) and not writes}
        if found and own.state is KeyState.VALID:
            self._draft.add(own.event(aev.VolumesActivated, volumes=found))
        if own.holds_lock and not self._request.holds_lock:
            self._draft.add(own.event(aev.SrMetadataUnlocked))

    def _leave(self) -> SrResponse:
        """Delete the record of a host that detaches the SR, once its key is gone."""
        own, lun = self._own, self._request.lun
        if self._request.active or self._request.holds_lock:
            return self._refuse("still has active volumes in the SR")
        response = SrResponse(term=self._pool.term, access=Verdict())
        if own is None or lun is None:
            return response
        if keys.must_keep_key(self._pool, self._sr_uuid, self._host, lun):
            return replace(response, key=own.key)
        if own.key not in lun.keys:
            self._draft.add(own.event(aev.SrHostLeft))
        return response

    def _adopt(self, lun: Reservation) -> None:
        """Record the state of a host that can write to the LUN, although it has no record."""
        found = keys.keys_of_host(self._pool, self._sr_uuid, self._host, lun)
        found = found if lun.is_supported else [0]
        if not found or any(x.host == self._host for x in self._records):
            return
        if lun.is_supported and self._is_attaching():
            return  # Other hosts may be preempting the key of its last boot, so it gets a new one.
        own = self._issue(self._request.key if self._request.key in found else max(found))
        if self._request.holds_lock:
            self._draft.add(own.event(aev.SrMetadataLocked, frees=self._request.frees))

    def _is_attaching(self) -> bool:
        """Return whether the host's PBD is not attached, and the host uses nothing in the SR."""
        sr = SrRef(self._pool.uuids.get(("SR", self._sr_uuid), ""))
        pbd, request = pbd_of(self._pool, sr, self._host), self._request
        is_idle = not (request.active or request.holds_lock)
        return is_idle and pbd is not None and not pbd.currently_attached

    def _issue(self, key: int, *, was_lost: bool = False) -> SrAccess:
        boot_id = self._pool.hosts[self._host].machine.boot_id
        own = self._own or SrAccess(sr_uuid=self._sr_uuid, host=self._host, boot_id=boot_id)
        self._draft.add(own.event(aev.SrKeyIssued, key=key, was_lost=was_lost))
        self._record_state()
        return own

    def _admit(self, lun: Reservation, *, may_clear_keys: bool) -> SrResponse | None:
        """Issue a key to the host if it needs one; return a refusal if it may not use the SR."""
        pool, own, request = self._pool, self._own, self._request
        if pool.unconfirmed_hosts:
            # A host reports only when its commands from before the restore have ended.
            why = "waits until all hosts have reported to the restored pool"
            return self._refuse(why, is_final=self._host in pool.unconfirmed_hosts)
        if not pool.is_reachable(self._host):
            return self._refuse("is not live")
        if not may_clear_keys and keys.belongs_to_others(pool, self._sr_uuid, lun):
            why = (
                "found the reservation keys of another pool or cluster on the LUN. If that one no "
                f"longer uses the LUN, plug the PBD with device_config:{CLEAR_KEYS}"
            )
            return self._refuse(why, is_final=True)
        if own is not None and own.state is KeyState.VALID:
            # A key whose registration has ended is never registered again.
            is_gone = lun.is_supported and own.is_preemptible and own.key not in lun.keys
            if is_gone or lun.is_supported != bool(own.key):
                self._issue(self._new_key(lun), was_lost=is_gone and request.key == own.key)
        else:
            stale = rules.stale_volumes(pool, self._host, own, request.active)
            if stale or request.holds_lock:
                why = "was fenced from the LUN, and gets a new key when its stale I/O has ended"
                return replace(self._refuse(why), stale=stale)
            self._issue(self._new_key(lun))
        for access in self._records:
            if access.host == self._host and not rules.is_current_boot(pool, access):
                self._revoke(access, "the host has booted again")
            elif rules.is_dead(pool, access) and keys.is_being_destroyed(pool, self._sr_uuid):
                self._revoke(access, "the SR is being destroyed")
        return None

    def _new_key(self, lun: Reservation) -> int:
        return keys.new_key(self._pool, self._sr_uuid, self._host) if lun.is_supported else 0

    def _check_lun(self, own: SrAccess, lun: Reservation) -> Verdict:
        """Return whether the hosts that can write to the LUN are exactly those in the log."""
        check = keys.check_keys(self._pool, self._sr_uuid, lun)
        if own.key and not (own.key in lun.keys and lun.is_held):
            why = f"{self._name(self._host)} has not registered its reservation key on the LUN"
        elif check.unreported:
            why = f"{self._name(check.unreported[0])} has not reported its active volumes"
        elif check.has_strays:
            why = "the LUN has an unknown reservation key, which has not been preempted yet"
        else:
            return Verdict()
        return _refusal(SrBusy(why))

    # --- fencing

    def _record_fencing(self, lun: Reservation) -> None:
        """Record the hosts whose revoked keys are gone, and delete the records of ended boots.

        The requester's reading counts only if it follows the requester's own preemption (I41).
        """
        for access in self._records:
            is_gone = access.key in self._request.preempted and access.key not in lun.keys
            if access.state is KeyState.REVOKED and is_gone and lun.is_held:
                evidence = f"{self._name(self._host)} confirms that its key was preempted"
                self._draft.add(access.event(aev.SrHostFenced, evidence=evidence))
        for access in self._records:
            is_replaced = access.host not in self._pool.hosts or rules.access_of(
                self._pool, self._sr_uuid, access.host
            ) not in (None, access)
            if access.state is KeyState.FENCED and is_replaced:
                self._draft.add(access.event(aev.SrHostLeft))

    def _revoke(self, access: SrAccess, reason: str) -> None:
        """Order the fencing of a host. Without keys, a new boot is proof enough."""
        is_current = rules.is_current_boot(self._pool, access)
        if access.is_registering and not is_current:
            self._draft.add(access.event(aev.SrRegistrationEnded))
        if access.state is not KeyState.FENCED and not (access.key or is_current):
            self._draft.add(access.event(aev.SrHostFenced, evidence="the host has booted again"))
        elif access.state is KeyState.VALID:
            self._draft.add(access.event(aev.SrKeyRevoked, key=access.key, reason=reason))

    def _resolve(self, conflicts: Sequence[rules.Conflict]) -> rules.Conflict | None:
        """Return the first conflict that remains, and revoke the keys that `may_fence` allows.

        If all holders are fenced, their volumes and locks are taken from them, and the result is
        None. No key is revoked for a request that fencing cannot satisfy (I42).
        """
        if needed := next((x for x in conflicts if x.is_needed), None):
            return needed
        holders = {(x.holder.host, x.holder.boot_id): x.holder for x in conflicts}.values()
        for holder in holders:
            if any(x.holder is holder and rules.may_fence(self._pool, x) for x in conflicts):
                self._revoke(holder, f"{self._name(self._host)} waits for its volumes or its lock")
        if unfenced := next((x for x in conflicts if x.holder.state is not KeyState.FENCED), None):
            return unfenced
        for holder in holders:
            names = [x.volume for x in conflicts if x.holder is holder]
            if volumes := tuple(name for name in names if name):
                self._draft.add(holder.event(aev.VolumesDeactivated, volumes=volumes))
            if "" in names:
                self._draft.add(holder.event(aev.SrMetadataUnlocked))
        return None

    def _explain(self, conflict: rules.Conflict) -> str:
        holder, name = conflict.holder, self._name(conflict.holder.host)
        if conflict.is_needed:
            return f"a guest or an operation on {name} uses the volume"
        if self._needs_operator(conflict):
            cause = (
                "because it failed while it was registering its reservation key"
                if conflict.holder.key
                else "which has no persistent reservations"
            )
            return (
                f"{name} may still write to the LUN, {cause}. Switch the host off, then run "
                f"`vmpool host declare-dead {shlex.quote(name)}`"
            )
        if holder.state is not KeyState.VALID or rules.is_dead(self._pool, holder):
            return f"the reservation key of {name} has not been preempted yet"
        if conflict.volume:
            return f"{name} has not deactivated the volume yet; check its paths to the LUN"
        return f"{name} has not finished its change of the SR's metadata"

    def _needs_operator(self, conflict: rules.Conflict) -> bool:
        holder = conflict.holder
        is_lost = self._pool.is_lost(holder.host) and rules.is_current_boot(self._pool, holder)
        return is_lost and not (holder.is_preemptible or conflict.is_needed)

    # --- grants

    def _claim(self, volumes: dict[str, bool]) -> Verdict:
        """Grant all of the volumes or none. A claim for reading leaves a volume writable."""
        own = self._own
        assert own is not None
        if conflict := self._resolve(rules.claim_conflicts(self._pool, own, volumes)):
            error = DiskLocked(conflict.volume, self._explain(conflict))
            return _refusal(error, is_final=self._needs_operator(conflict))
        held = own.volumes
        new = {x: writes for x, writes in volumes.items() if x not in held or writes > held[x]}
        if new:
            self._draft.add(own.event(aev.VolumesActivated, volumes=new))
        return Verdict()

    def _lock(self, *, has_turn: bool) -> Verdict:
        own, frees = self._own, self._request.frees
        assert own is not None
        conflicts = rules.lock_conflicts(self._pool, own, frees)
        unfenced = (x for x in conflicts if x.holder.state is not KeyState.FENCED)
        victim = next((x.holder for x in unfenced if rules.may_fence(self._pool, x)), None)
        if victim is not None and not self._request.may_fence:
            return _refusal(SrBusy(f"{self._name(victim.host)} is not fenced"), is_final=True)
        # A conflict about a volume is reported first, because it takes the host out of the queue.
        if conflict := self._resolve(sorted(conflicts, key=lambda x: not x.volume)):
            why = self._explain(conflict)
            error = VdiInUse(conflict.volume, why) if conflict.volume else SrBusy(why)
            return _refusal(error, is_final=conflict.is_needed or self._needs_operator(conflict))
        if not has_turn:
            return _refusal(SrBusy("other hosts are waiting to change the SR's metadata"))
        self._draft.add(own.event(aev.SrMetadataLocked, frees=frees))
        return Verdict()
