"""The pool chooses an SR for the storage heartbeat once, and no further SR moves it."""

from typing import Final

from pool_master.core.hosts.conditions import dependencies_of
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.storage.heartbeat import decide_heartbeat_sr
from shared.protocol.storage import CEPH_HEARTBEAT_CAPABILITY, HEARTBEAT_SR_CAPABILITY
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.controllers import run_until_stable
from tests.support.facts import HOST, a_pool, host_described
from tests.support.spec import Example, given
from tests.support.storage import SR, SR_UUID, an_sr, pbd_ref, plugged_on

CAPABILITIES: Final = (HEARTBEAT_SR_CAPABILITY,)


def shared_sr(uuid: str, kind: str) -> list[ev.Event]:
    return an_sr(1, 2, sr=SrRef(derive_ref(uuid, "SR")), uuid=uuid, type=kind)


def chosen_after(example: Example, *events: ev.Event) -> str:
    run_until_stable(example.and_given(*events), decide_heartbeat_sr)
    return dependencies_of(example.pool, HOST).heartbeat_sr


def test_the_first_suitable_sr_has_the_heartbeat_until_it_is_removed() -> None:
    example = given(*a_pool(2, capabilities=CAPABILITIES))
    assert not chosen_after(example, *shared_sr("a", "iso"), *shared_sr("b", "rbd"))
    assert not chosen_after(example, *an_sr(1, shared=True))
    assert chosen_after(example, *plugged_on(2)) == SR_UUID
    assert chosen_after(example, *shared_sr("0", "lvmohba")) == SR_UUID
    assert chosen_after(example, *(sev.PbdDetached(pbd=pbd_ref(x)) for x in (1, 2))) == SR_UUID
    assert chosen_after(example, sev.SrForgotten(sr=SR)) == "0"


def test_an_updated_pool_keeps_the_lun_that_its_hosts_have_used() -> None:
    example = given(
        *a_pool(2), *an_sr(1, 2), *shared_sr("2", "lvmohba"), *shared_sr("1", "lvmohba")
    )
    assert not chosen_after(example, host_described(1, capabilities=CAPABILITIES))
    assert chosen_after(example, host_described(2, capabilities=CAPABILITIES)) == "1"
    assert chosen_after(example, *shared_sr("0", "lvmohba")) == "1"


def test_ceph_has_the_heartbeat_once_all_hosts_can_use_it_and_until_other_storage_can() -> None:
    updated = (*CAPABILITIES, CEPH_HEARTBEAT_CAPABILITY)
    example = given(*a_pool(2, capabilities=CAPABILITIES), *shared_sr("c", "rbd"))
    assert not chosen_after(example, host_described(1, capabilities=updated))
    assert chosen_after(example, host_described(2, capabilities=updated)) == "c"
    assert chosen_after(example, *shared_sr("b", "rbd"), *an_sr(1, shared=True)) == "c"
    assert chosen_after(example, *plugged_on(2)) == SR_UUID
