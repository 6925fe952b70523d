"""Starting from a savepoint gives the same state as a full replay."""

from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.state import arguments as args
from pool_master.core.state import pool as pool_module
from pool_master.core.state import table as table_module
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.pool import SPLITTABLE_TABLES, TABLE_TYPES, Pool
from pool_master.core.state.savepoint import decode_pool, encode_pool
from shared.protocol.codec import DecodeError, decode, encode
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import NetworkRef, PifRef, VifRef, VmRef
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    VM_UUID,
    a_pool,
    operation_accepted,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given


def picture(pool: Pool) -> dict[str, Any]:
    """Everything that a Pool holds, with its order."""
    tables = {name: list(getattr(pool, name).items()) for name in TABLE_TYPES}
    scalars = (pool.sequence, pool.time_us, pool.term, pool.master, pool.master_address)
    return {
        **tables,
        "scalars": scalars,
        "stamps": list(pool.stamps.items()),
        "tombstones": pool.tombstones,
    }


NETWORK, PIF, VIF = NetworkRef("OpaqueRef:n"), PifRef("OpaqueRef:p"), VifRef("OpaqueRef:v")


def full() -> Example:
    return given(
        *a_pool(2),
        *running(tags=("a",), blocked_operations={VmOperation.START: "why"}),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vm_started(incarnation=2, console_rfb="x", console_vt100="y"),
        operation_accepted(
            VmOperation.POOL_MIGRATE,
            incarnation=2,
            destination=HOST_2,
            arguments=args.Migration(options={"live": "true"}),
        ),
        ev.CancelRequested(task=task(1)),
        ev.StaleDomainFound(host=HOST_2, vm_uuid=VM_UUID, incarnation=1),
        ev.TaskCreated(
            task=task(2),
            uuid="t",
            name_label="Async.VM.start",
            method="VM.start",
            parameters=(VM, False, {"a": [1]}),
        ),
        ev.VmDestroyed(vm=OTHER_VM),
        nev.NetworkCreated(network=NETWORK, uuid="n", config=NetworkConfig(bridge="br0")),
        nev.PifIntroduced(pif=PIF, uuid="p", host=HOST, network=NETWORK, device="eth0"),
        ev.DeviceOperationAccepted(
            task=task(3),
            task_uuid="t3",
            name_label="VIF.plug",
            object_class="VIF",
            device=VIF,
            name="02:00:00:00:00:01",
            operation="plug",
            vm=VM,
            host=HOST,
            incarnation=2,
        ),
        nev.VifCreated(vif=VIF, uuid="v", config=VifConfig(device="0", network=NETWORK, VM=VM)),
        ev.HostReportsRecorded(host=HOST, journal="j", sequence=9),
        ev.HostAgentStarted(host=HOST, journal="k", epoch=2),
    )


def test_a_savepoint_is_the_pool_with_nothing_left_out() -> None:
    pool = full().pool
    assert picture(decode_pool(encode_pool(pool))) == picture(pool)


def test_the_same_pool_is_always_the_same_bytes() -> None:
    data = encode_pool(full().pool)
    assert encode_pool(decode_pool(data)) == data


def test_replay_from_a_savepoint_equals_a_full_replay() -> None:
    example = full()
    restored = decode_pool(encode_pool(example.pool))
    twin = full()
    twin.pool = restored
    for each in (example, twin):
        each.and_given(
            ev.TaskFailed(task=task(1), error_info=("TASK_CANCELLED",)),
            ev.VmHalted(vm=VM, reason=""),
            ev.MapKeySet(object_class="VM", ref=VM, field="other_config", key="k", value="v"),
            ev.StaleDomainRemoved(host=HOST_2, vm_uuid=VM_UUID, incarnation=1),
        )
    assert picture(twin.pool) == picture(example.pool)


def test_splitting_large_tables_does_not_change_the_savepoint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Python copies a dict when it is full, and with 100,000 VMs the master would stop for that."""
    for module in (pool_module, table_module):
        monkeypatch.setattr(module, "UNSPLIT_ENTRIES_MAX", 100)
    vms = 1_000
    example = given(*a_pool(1))
    for first in range(0, vms + 64, 64):
        made = (vm_created(VmRef(f"OpaqueRef:{n}"), f"{n}") for n in range(first, first + 64))
        example.and_given(*made)
    pool, restored = example.pool, decode_pool(encode_pool(example.pool))
    assert len(pool.vms) > vms
    for each in (pool, restored):
        assert [name for name in SPLITTABLE_TABLES if getattr(each, name).is_too_large] == []
        assert isinstance(each.vms, table_module.SplitTable)
    assert picture(restored) == picture(pool)


@pytest.mark.parametrize("data", [b"", b"\x00", encode([]), encode({}), encode({"sequence": 1})])
def test_invalid_savepoint_data_is_refused(data: bytes) -> None:
    with pytest.raises((DecodeError, LookupError, TypeError)):
        decode_pool(data)


def test_a_savepoint_of_damaged_records_is_refused() -> None:
    plain = decode(encode_pool(full().pool), dict[str, Any])
    plain["vms"][0][1] = {"ref": 5}
    with pytest.raises(DecodeError):
        decode_pool(encode(plain))
