"""Known XenAPI client cases: device events, concurrent waits, and vanishing records.

Other XenAPI implementations test the same cases. The numbers only give an order.
"""

import threading
import time
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import XenAPI

from pool_master.core.api.classes import CLASSES
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.devices import a_disk, an_sr, plugged, vif
from tests.e2e.sdk.events import WAIT_S, ops, token_now
from tests.e2e.sdk.life_cycle import in_thread
from tests.e2e.sdk.tasks import ended
from tests.support.pool import RunningPool, refusal, until
from tests.support.vms import vm_record

NULL = "OpaqueRef:NULL"


# --- events


def test_adding_or_removing_a_device_causes_one_event_for_it_and_one_for_its_vm(
    xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    vm = make_vm("with a device")
    sr = an_sr(xenapi, str(tmp_path / "sr"), "nfs")
    disk = a_disk(xenapi, sr)
    token = token_now(xenapi)

    vbd = plugged(xenapi, vm, disk)
    made = xenapi.event_from(["vm", "vbd"], token, WAIT_S)
    xenapi.VBD.destroy(vbd)
    gone = xenapi.event_from(["vm", "vbd"], made["token"], WAIT_S)

    assert sorted(ops(made)) == sorted([("add", vbd), ("mod", vm)])
    assert sorted(ops(gone)) == sorted([("del", vbd), ("mod", vm)])
    assert vbd in next(e["snapshot"]["VBDs"] for e in made["events"] if e["ref"] == vm)
    assert [e["snapshot"]["VBDs"] for e in gone["events"] if e["ref"] == vm] == [[]]
    xenapi.VDI.destroy(disk)


def test_a_call_without_events_returns_at_its_timeout(xenapi: Any) -> None:
    token = token_now(xenapi)
    begun = time.monotonic()
    batch = xenapi.event_from(["vm/OpaqueRef:none"], token, 1.0)
    assert batch["events"] == []
    assert time.monotonic() - begun > 0.9


def test_event_next_ends_with_its_session(pool: RunningPool) -> None:
    session = pool.log_in()
    pool.call("event.register", session, ["vm/OpaqueRef:none"])
    thread, heard = in_thread(lambda: pool.call("event.next", session))
    thread.join(0.3)
    pool.call("session.logout", session)
    thread.join(WAIT_S)
    assert not thread.is_alive()
    assert heard in ([["SESSION_INVALID", session]], [[]])


def test_two_waiting_calls_in_one_session_both_get_the_event(
    pool: RunningPool, make_vm: MakeVm
) -> None:
    session = pool.log_in()
    token = pool.call("event.from", session, ["pool"], "", 0.0)["token"]
    waiting = [
        in_thread(lambda: pool.call("event.from", session, ["vm"], token, WAIT_S)) for _ in range(2)
    ]
    for thread, _ in waiting:
        thread.join(0.2)
    vm = make_vm("heard of twice")
    for thread, heard in waiting:
        thread.join(WAIT_S)
        assert [ops(batch) for batch in heard] == [[("add", vm)]]
    pool.call("session.logout", session)


def test_an_injected_event_wakes_waiting_clients(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("poked")
    token = token_now(xenapi)
    with pool.session() as listener:
        thread, heard = in_thread(lambda: listener.event_from(["vm"], token, 2 * WAIT_S))
        xenapi.event.inject("VM", vm)
        thread.join(WAIT_S)
    assert [ops(batch) for batch in heard] == [[("mod", vm)]]


def test_an_alert_causes_events_on_creation_and_deletion_and_not_afterwards(
    xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("spoken of")
    token = token_now(xenapi)
    message = xenapi.message.create("HELLO", "3", "VM", xenapi.VM.get_uuid(vm), "body")
    came = xenapi.event_from(["message"], token, WAIT_S)
    xenapi.message.destroy(message)
    went = xenapi.event_from(["message"], came["token"], WAIT_S)
    # The shared pool may raise other alerts at any time.
    own = [[kind for kind, ref in ops(batch) if ref == message] for batch in (came, went)]
    assert own == [["add"], ["del"]]
    fresh = xenapi.event_from(["message"], "", 0.0)
    assert message not in [ref for _, ref in ops(fresh)]


# --- records that are destroyed concurrently


def test_records_can_be_read_while_objects_are_created_and_destroyed(
    pool: RunningPool, xenapi: Any
) -> None:
    is_over = threading.Event()

    def churn() -> str:
        with pool.session() as other:
            while not is_over.is_set():
                other.VM.destroy(other.VM.create(vm_record("brief")))
        return "churned"

    workers = [in_thread(churn) for _ in range(3)]
    kinds = ("VM", "VM_metrics", "task")
    try:
        for _ in range(30):
            for kind in kinds:
                records = getattr(xenapi, kind).get_all_records()
                members = {frozenset(record) for record in records.values()}
                assert len(members) <= 1
    finally:
        is_over.set()
        for thread, _ in workers:
            thread.join(WAIT_S)
    assert [answers for _, answers in workers] == [["churned"]] * 3


@pytest.mark.parametrize("first", ["VM", "VDI"])
def test_a_vm_and_its_disk_can_be_destroyed_in_either_order(
    xenapi: Any, make_vm: MakeVm, tmp_path: Path, first: str
) -> None:
    vm = make_vm("doomed")
    sr = an_sr(xenapi, str(tmp_path / "sr"), "nfs")
    disk = a_disk(xenapi, sr)
    vbd = plugged(xenapi, vm, disk)
    (network,) = xenapi.network.get_all_records_where('field "bridge" = "xenbr0"')
    nic = xenapi.VIF.create(vif("0", network, vm))
    # A device that was destroyed earlier does not prevent the destruction of its VM.
    xenapi.VIF.destroy(nic)
    order = [("VM", vm), ("VDI", disk)]
    for kind, ref in order if first == "VM" else reversed(order):
        getattr(xenapi, kind).destroy(ref)
    assert refusal(xenapi.VBD.get_record, vbd) == ["HANDLE_INVALID", "VBD", vbd]
    assert xenapi.SR.get_VDIs(sr) == []
    assert xenapi.network.get_VIFs(network) == []


# --- maps


@pytest.mark.parametrize("value", ["value", "another value"])
def test_an_existing_key_is_refused_whatever_its_value(
    xenapi: Any, make_vm: MakeVm, value: str
) -> None:
    vm = make_vm("with keys")
    for name in ("other_config", "xenstore_data", "platform"):
        add = getattr(xenapi.VM, f"add_to_{name}")
        add(vm, "key", "value")
        assert refusal(add, vm, "key", value) == ["MAP_DUPLICATE_KEY", "VM", name, vm, "key"]
        assert refusal(add, vm, "", value) == ["INVALID_VALUE", name, "an empty key"]
        assert getattr(xenapi.VM, f"get_{name}")(vm)["key"] == "value"


def test_a_key_must_be_a_string(pool: RunningPool, make_vm: MakeVm) -> None:
    vm, session = make_vm("plain"), pool.log_in()
    words = "".join(
        f"<param><value><string>{word}</string></value></param>"
        for word in (session, vm, "KEY", "value")
    )
    body = (
        "<?xml version='1.0'?><methodCall><methodName>VM.add_to_other_config</methodName>"
        f"<params>{words}</params></methodCall>"
    )
    address = urlsplit(pool.server)
    connection = HTTPConnection(str(address.hostname), address.port)
    connection.request("POST", "/", body.encode().replace(b"KEY", b"\xff\xfe"))
    answer = connection.getresponse()
    said = answer.read()
    connection.close()
    assert answer.status == 400 or b"Failure" in said
    assert list(pool.call("VM.get_other_config", session, vm)) == ["mac_seed"]


# --- life cycles


def test_a_guest_keeps_its_uuid_and_gets_a_new_domain_when_it_is_suspended_and_resumed(
    xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("sleeper")
    xenapi.VM.start(vm, False, False)
    before = xenapi.VM.get_record(vm)
    xenapi.VM.suspend(vm)
    assert xenapi.VM.get_domid(vm) == "-1"
    xenapi.VM.resume(vm, False, False)
    after = xenapi.VM.get_record(vm)
    assert after["uuid"] == before["uuid"]
    assert after["domid"] != before["domid"]
    assert after["power_state"] == "Running"


def test_the_result_of_a_copied_disk_is_in_its_task(xenapi: Any, tmp_path: Path) -> None:
    sr, other = (an_sr(xenapi, str(tmp_path / name), "nfs") for name in ("one", "two"))
    disk = a_disk(xenapi, sr)
    task = ended(xenapi, xenapi.Async.VDI.copy(disk, other))
    (copy,) = xenapi.SR.get_VDIs(other)
    assert (task["status"], task["result"]) == ("success", f"<value>{copy}</value>")
    for vdi in (disk, copy):
        xenapi.VDI.destroy(vdi)


@pytest.mark.parametrize("count", [1, 3, 8, 16])
def test_all_guests_of_a_host_migrate_away_and_back_concurrently(
    xenapi: Any, make_vm: MakeVm, hosts: dict[str, str], count: int
) -> None:
    home, away = hosts["host1"], hosts["host2"]
    vms = [make_vm(f"moving-{number}") for number in range(count)]
    for vm in vms:
        xenapi.VM.start_on(vm, home, True, False)
    for vm in vms:
        xenapi.VM.unpause(vm)
    for host in (away, home):
        tasks = [xenapi.Async.VM.pool_migrate(vm, host, {"live": "true"}) for vm in vms]
        states = [until(partial(_end_of, xenapi, task), what="the move ends") for task in tasks]
        assert set(states) == {"success"}
        assert {xenapi.VM.get_resident_on(vm) for vm in vms} == {host}


def _end_of(xenapi: Any, task: str) -> str:
    status: str = xenapi.task.get_status(task)
    return "" if status in {"pending", "cancelling"} else status


# --- other API methods that clients rely on


def test_settings_that_clients_rely_on(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("set")
    xenapi.VM.set_memory_limits(vm, *(str(size << 20) for size in (16, 256, 64, 128)))
    xenapi.VM.set_memory_dynamic_range(vm, str(32 << 20), str(256 << 20))
    xenapi.VM.set_VCPUs_max(vm, "4")
    xenapi.VM.set_VCPUs_at_startup(vm, "2")
    xenapi.VM.set_tags(vm, ["one"])
    xenapi.VM.add_tags(vm, "two")
    xenapi.VM.remove_tags(vm, "one")
    xenapi.VM.set_NVRAM(vm, {"EFI": "vars"})
    xenapi.VM.set_blocked_operations(vm, {"destroy": "precious"})
    record = xenapi.VM.get_record(vm)
    names = ("memory_static_min", "memory_dynamic_min", "memory_dynamic_max", "memory_static_max")
    assert [int(record[name]) >> 20 for name in names] == [16, 32, 256, 256]
    assert (record["VCPUs_max"], record["VCPUs_at_startup"], record["tags"]) == ("4", "2", ["two"])
    assert record["NVRAM"] == {"EFI": "vars"}
    assert refusal(xenapi.VM.destroy, vm) == ["OPERATION_BLOCKED", vm, "precious"]
    xenapi.VM.remove_from_blocked_operations(vm, "destroy")

    xenapi.VM.set_is_default_template(vm, False)
    xenapi.VM.start(vm, False, False)
    assert refusal(xenapi.VM.set_NVRAM, vm, {}) == ["VM_BAD_POWER_STATE", vm, "halted", "running"]
    snapshot = xenapi.VM.snapshot(vm, "then", [])
    assert xenapi.VM.get_snapshots(vm) == [snapshot]
    xenapi.VM.destroy(snapshot)
    xenapi.VM.shutdown(vm)
    assert xenapi.VM.get_power_state(vm) == "Halted"


def test_a_client_watches_a_barrier(xenapi: Any) -> None:
    (pool,) = xenapi.pool.get_all()
    token = token_now(xenapi)
    xenapi.pool.add_to_other_config(pool, "barrier", "1")
    batch = xenapi.event_from(["pool"], token, WAIT_S)
    assert batch["events"][-1]["snapshot"]["other_config"]["barrier"] == "1"
    xenapi.pool.remove_from_other_config(pool, "barrier")
    assert "barrier" not in xenapi.pool.get_other_config(pool)


@pytest.mark.parametrize("kind", [x.name for x in CLASSES if x.has_get_all and x.field("uuid")])
def test_every_class_has_the_common_methods_that_clients_call(xenapi: Any, kind: str) -> None:
    of_class = getattr(xenapi, kind)

    def all_records() -> Any:
        records = of_class.get_all_records()
        return [records] if set(of_class.get_all()) == set(records) else None

    # The pool may change between the calls, for example by expiring old tasks, so only the newest
    # records are checked.
    (records,) = until(all_records, what="both calls give the same objects")
    for ref, record in list(records.items())[-3:]:
        assert of_class.get_by_uuid(record["uuid"]) == ref
        assert of_class.get_uuid(ref) == record["uuid"]
        assert set(of_class.get_record(ref)) == set(record)
        for field in record:
            getattr(of_class, f"get_{field}")(ref)
    for call in (of_class.get_record, of_class.get_uuid):
        with pytest.raises(XenAPI.Failure) as failure:
            call(NULL)
        assert failure.value.details == ["HANDLE_INVALID", kind, NULL]
