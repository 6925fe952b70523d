"""The transitions of host replication follow their table, and lose no snapshot or disk.

See docs/design/backups.md#replicas-on-another-host.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, Final, get_args

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    ConfiguredReplication,
    CopyingReplication,
    IdleReplication,
    PendingDeletion,
    Replication,
    StoppedReplication,
)
from shared.protocol.codec import EPOCH
from shared.xenapi.errors import ReportedError, SrFull, SrHasNoPbds
from shared.xenapi.refs import NULL_VM, SrRef, is_null

SR: Final = SrRef("OpaqueRef:sr")
IDLE, COPYING, STOPPED = IdleReplication, CopyingReplication, StoppedReplication
_UNCHANGED: Final = {IDLE: {IDLE}, COPYING: {COPYING}, STOPPED: {STOPPED}}
_STEP: Final = {**_UNCHANGED, PendingDeletion: {PendingDeletion}}
# For each transition: the states that permit it, and the states to which it may lead.
TABLE: Final[dict[str, dict[Any, Any]]] = {
    "reconfigured": {IDLE: {IDLE}, COPYING: {COPYING, IDLE}, STOPPED: {IDLE}},
    "stopped": {IDLE: {STOPPED}, COPYING: {STOPPED}, STOPPED: {STOPPED}},
    "failed_over": {IDLE: {IDLE}, COPYING: {IDLE}},
    "without_replica": _UNCHANGED,
    "redirected": {IDLE: {IDLE}, COPYING: {IDLE}},
    "rewound": {IDLE: {IDLE}, COPYING: {IDLE}},
    "marked_overdue": {IDLE: {IDLE}, COPYING: {COPYING}},
    "vtpm_changed": {IDLE: {IDLE}, COPYING: {COPYING}},
    "copy_started": {IDLE: {COPYING}},
    **{x: {IDLE: {IDLE}} for x in ("precloned", "swapped", "displaced", "with_common_base")},
    **{x: {COPYING: {COPYING}} for x in ("disk_added", "disk_discarded", "vtpm_copied")},
    **{x: {COPYING: {IDLE}} for x in ("copy_abandoned", "copy_completed")},
    "with_retention": {PendingDeletion: {PendingDeletion}},
    **dict.fromkeys(("step_started", "step_ended", "step_failed", "sr_unreachable"), _STEP),
    **dict.fromkeys(("recovered", "unused_deleted"), _STEP),
}


def transitions_of(state: type) -> list[str]:
    return [x for x in dir(state) if not x.startswith("_") and callable(getattr(state, x))]


def take(old: Any, name: str, now: datetime, *, choice: bool) -> Any:
    """Return the result of a transition. New objects are named after `now`."""
    new = f"OpaqueRef:{now:%S}"
    sr = old.sr if choice else SrRef(f"{new}-sr")
    arguments: dict[str, Callable[[], tuple[Any, ...]]] = {
        "reconfigured": lambda: (IdleReplication(sr=sr, every_s=60, ordered_at=now),),
        "failed_over": lambda: (sr, now),
        "redirected": lambda: (sr,),
        "copy_started": lambda: (new, 1, now),
        "precloned": lambda: (f"{new}-disk", new),
        "swapped": lambda: (sr, now),
        "displaced": lambda: (sr, now),
        "with_common_base": lambda: (new, {}),
        "disk_added": lambda: (f"{new}-disk", next(iter(old.ahead.values()), new)),
        "disk_discarded": lambda: (next(iter(old.copies.values()), new),),
        "copy_completed": lambda: (new, 4096),
        "with_retention": lambda: (now,),
        "vtpm_changed": lambda: (now,),
        "step_started": lambda: (new,),
        "step_failed": lambda: (SrFull("2", "1"), now),
        "sr_unreachable": lambda: ("host2 does not respond",),
        "unused_deleted": lambda: (next(iter(old.unused), new),),
    }
    keywords = {"keeps_replica": choice} if name == "stopped" else {}
    return getattr(old, name)(*arguments.get(name, tuple)(), **keywords)


def tracked(state: Replication) -> set[str]:
    """Return the objects that the replication will use or delete."""
    refs = {
        *state.leftover_refs,
        getattr(state, "replica", NULL_VM),
        getattr(state, "base", NULL_VM),
    }
    return {ref for ref in refs if not is_null(ref)}


def check_objects(old: Any, name: str, new: Any, *, choice: bool) -> None:
    """Check that only the expected objects are no longer tracked, or are newly condemned."""
    released: set[str] = set()
    if name == "unused_deleted":
        released = set(old.unused[:1])
    elif name == "copy_completed":
        released = set(old.copies.values())  # They now belong to the replica.
    elif name in {"failed_over", "without_replica"}:
        released = {old.replica}  # A user now decides when it is deleted.
    elif name == "with_common_base":
        released = {old.base}  # There is none after a failover.
    elif name == "rewound":
        released = set(old.new_disks)  # The VM may have failed over to them.
    assert tracked(old) - tracked(new) <= released
    may_delete_replica = name == "copy_completed" or (name == "stopped" and not choice)
    if isinstance(old, ConfiguredReplication) and not may_delete_replica:
        assert old.replica not in new.unused
    if isinstance(new, ActiveReplication):
        assert not {new.replica, new.base} & set(new.leftover_refs)


def test_each_state_has_exactly_the_transitions_of_the_table() -> None:
    for state in get_args(Replication):
        assert transitions_of(state) == sorted(name for name in TABLE if state in TABLE[name])


@settings(max_examples=300)
@given(st.sampled_from([IdleReplication(sr=SR), PendingDeletion(sr=SR, unused=("x",))]), st.data())
def test_every_history_follows_the_table_and_loses_nothing(old: Any, data: st.DataObject) -> None:
    for second in range(1, 25):
        name = data.draw(st.sampled_from(transitions_of(type(old))))
        choice = data.draw(st.booleans())
        new = take(old, name, EPOCH + timedelta(seconds=second), choice=choice)
        assert type(new) in TABLE[name][type(old)]
        check_objects(old, name, new, choice=choice)
        # An object of a running step must not be deleted before that step has ended. A restore of
        # the pool ends all steps.
        assert new.task == old.task or name.startswith(("step_", "sr_", "rewound"))
        # Only a complete replica is newer, and it has the time at which its copy began (I26).
        if name == "copy_completed":
            assert (new.snapshot_time, new.is_overdue) == (old.started_at, False)
        elif isinstance(new, ConfiguredReplication):
            assert new.snapshot_time in {old.snapshot_time, EPOCH}
        assert msgspec.json.decode(msgspec.json.encode(new), type=Replication) == new
        old = new


def test_the_error_code_does_not_depend_on_the_description() -> None:
    failed = IdleReplication(sr=SR).step_failed(ReportedError("SR_FULL", "2", "1"), EPOCH)
    waiting = failed.sr_unreachable("SR_FULL does not respond")
    assert failed.failure is not None
    assert waiting.failure is not None
    assert (failed.failure.code, waiting.failure.code) == (SrFull.code, SrHasNoPbds.code)
    assert (failed.attempts, waiting.attempts) == (1, 1)
