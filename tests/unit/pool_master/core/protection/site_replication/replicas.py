"""Builds and prunes the replicas that a recovery site holds."""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.protection.site_replication.recovery_site import (
    complete_replicas,
    decide_replica_retention,
)
from shared.xenapi.refs import VmRef, derive
from tests.support.facts import POOL, a_pool
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, record
from tests.support.vms import vm_record

UUID: Final = "11111111-2222-3333-4444-555555555555"
HOURS: Final = 3_600.0


def original(number: int) -> str:
    """The uuid of a snapshot in the other pool."""
    return derive(f"original {number}", "VM")


def setting(key: str, value: str) -> ev.Event:
    return ev.MapKeySet(object_class="pool", ref=POOL, field="other_config", key=key, value=value)


def replica_of(example: Example) -> VmRef:
    return VmRef(example.pool.uuids["VM", UUID])


def a_replica(*more: ev.Event, keep: tuple[int, ...] = (1,)) -> Example:
    """A replica without disks, of which some last complete ones are ordered to stay."""
    asked = ("VM.prepare_replica", UUID, vm_record("db"), "home", False)
    default = ev.FieldSet(object_class="pool", ref=POOL, field="default_SR", value=SR)
    example = given(*a_pool(1), *an_sr(1), default, *more).when_called(*asked).then_apply()
    order = ("VM.replicate_to_pool", replica_of(example), "home", 900, [*keep])
    return example.when_called(*order).then_apply()


def completed(example: Example, number: int, **asked: Any) -> Example:
    moment = asked.get("snapshot_time", example.next_context("").now)
    asked_for = ("VM.complete_replica", replica_of(example), original(number), moment)
    return example.when_called(*asked_for).then_apply()


def kept(example: Example) -> list[str]:
    """The originals of the complete replicas, the newest first."""
    found = complete_replicas(example.pool, example.pool.vms[replica_of(example)])
    return [record(example, "VM", each.ref)["held_replica"]["copied"] for each in found]


def pruned(example: Example) -> Example:
    return example.and_given(*decide_replica_retention(example.pool, example.next_context("prune")))
