"""VM.clone, VM.copy and VM.provision, and the chains of disks that they make."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.state.storage import StorageOperationRecord
from shared.protocol.storage import CreateDisks, DeleteDisk, PostInstall
from shared.xenapi.refs import VdiRef, derive, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    VM,
    VM_UUID,
    a_pool,
    host_described,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    SR_UUID,
    VDI,
    a_disk,
    action_of,
    an_sr,
    disk_observation,
    host_failed,
    host_succeeded,
    record,
    vbd_record,
    vdi_created,
)

CLONE: Final = derive_ref("c1", "VDI/0")
BASE: Final = VdiRef(derive_ref("c1", "base/0"))


def cloned() -> Example:
    """A VM with one disk, cloned by command 1."""
    example = a_disk(hosts=1).when_called("VM.clone", VM, "twin").then_apply()
    names = [f"{derive('c1', what)}.qcow2" for what in ("base/0", "VDI/0")]
    return host_succeeded(example, 1, *(disk_observation(name) for name in names)).then_apply()


def test_a_clone_is_a_new_vm_with_disks_of_its_own_on_a_common_base() -> None:
    example = cloned()
    twin = derive_ref("c1", "VM")
    made = record(example, "VM", twin)
    assert (made["name_label"], made["power_state"]) == ("twin", "Halted")
    assert made["other_config"]["mac_seed"] != record(example, "VM", VM)["other_config"]["mac_seed"]
    (vbd,) = made["VBDs"]
    assert record(example, "VBD", vbd)["VDI"] == CLONE
    for vdi in (CLONE, VDI):
        assert record(example, "VDI", vdi)["parent"] == BASE
    base = record(example, "VDI", BASE)
    assert (base["managed"], base["VBDs"], base["allowed_operations"]) == (False, [], [])
    assert example.pool.tasks[task(1)].result == f"<value>{twin}</value>"
    assert record(example, "VM", VM)["current_operations"] == {}


@pytest.mark.parametrize("method", ["VM.clone", "VM.copy"])
@pytest.mark.parametrize(
    ("name", "expected"),
    [("web disk", "twin disk"), ("web", "twin"), ("website", "website"), ("data", "data")],
)
def test_only_a_disk_that_is_named_after_its_vm_gets_the_name_of_the_clone(
    method: str, name: str, expected: str
) -> None:
    example = a_disk(hosts=1).when_called("VM.set_name_label", VM, "web").then_apply()
    example = example.when_called("VDI.set_name_label", VDI, name).then_apply()
    (operation,) = example.when_called(method, VM, "twin").then_apply().pool.operations.values()
    assert isinstance(operation, StorageOperationRecord)
    assert [disk.config.name_label for disk in operation.new_disks] == [expected]


def test_a_vm_cannot_start_while_it_is_cloned() -> None:
    example = a_disk(hosts=1).when_called("VM.clone", VM, "twin").then_apply()
    example.when_called("VM.start", VM, False, False).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "clone", task(1)
    )


def test_a_failed_clone_leaves_no_vm_and_no_disk() -> None:
    example = a_disk(hosts=1).when_called("VM.clone", VM, "twin").then_apply()
    before = (list(example.pool.vms), list(example.pool.vdis))
    example = host_failed(example, 1, "SR_FULL", "2", "1").then(
        ev.TaskFailed(task=task(1), error_info=("SR_FULL", "2", "1"))
    )
    assert (list(example.pool.vms), list(example.pool.vdis)) == before
    assert record(example, "VDI", VDI)["current_operations"] == {}
    assert record(example, "VM", VM)["current_operations"] == {}


def order_of(example: Example, number: int) -> Any:
    action = action_of(example, number)
    assert isinstance(action, CreateDisks)
    (order,) = action.specs
    return order


def test_cloning_an_unmodified_disk_does_not_lengthen_its_chain() -> None:
    example = cloned()
    base = example.pool.vdis[BASE].location
    example = example.when_called("VM.clone", VM, "third").then_apply()
    order = order_of(example, 3)
    assert (order.source, order.base) == (base, base)


def test_a_modified_disk_gets_a_new_base_image() -> None:
    example = cloned().and_given(vm_started(), ev.VmHalted(vm=VM, reason="test"))
    example = example.when_called("VM.clone", VM, "third").then_apply()
    order = order_of(example, 3)
    assert order.source == example.pool.vdis[VDI].location
    assert order.base == f"{derive('c3', 'base/0')}.qcow2"


def test_the_base_goes_with_the_last_disk_that_is_built_on_it() -> None:
    example = cloned().when_called("VDI.destroy", CLONE).then_apply()
    example = host_succeeded(example, 3).then_apply()
    assert BASE in example.pool.vdis
    example = example.when_called("VDI.destroy", VDI).then_apply()
    example = host_succeeded(example, 5).then_apply()
    action = action_of(example, 5)
    assert isinstance(action, DeleteDisk)
    assert action.location == example.pool.vdis[BASE].location
    example = host_succeeded(example, 5).then_apply()
    assert not example.pool.vdis
    assert example.pool.tasks[task(5)].status == "success"


def test_both_disks_of_a_base_may_go_at_once() -> None:
    example = cloned().when_called("VDI.destroy", CLONE).then_apply()
    example = example.when_called("VDI.destroy", VDI).then_apply()
    for number in (3, 4, 4):
        example = host_succeeded(example, number).then_apply()
    assert not example.pool.vdis
    assert not example.pool.in_flight(StorageOperationRecord)


def test_a_copy_shares_nothing() -> None:
    example = a_disk(hosts=1).when_called("VM.copy", VM, "twin", SR).then_apply()
    order = order_of(example, 1)
    assert (order.source, order.base) == (example.pool.vdis[VDI].location, "")
    name = f"{derive('c1', 'VDI/0')}.qcow2"
    example = host_succeeded(example, 1, disk_observation(name)).then_apply()
    assert record(example, "VDI", CLONE)["parent"] == "OpaqueRef:NULL"
    assert record(example, "VM", derive_ref("c1", "VM"))["name_label"] == "twin"


def test_a_vm_without_disks_is_cloned_immediately() -> None:
    example = given(*a_pool(1), vm_created()).when_called("VM.clone", VM, "twin").then_apply()
    assert record(example, "VM", derive_ref("c1", "VM"))["name_label"] == "twin"


def a_template(disks: str, **more: str) -> Example:
    other_config = {"disks": disks} if disks else {}
    other_config |= more
    return given(
        *a_pool(1),
        host_described(1, capabilities=("post-install",)),
        *an_sr(1),
        vm_created(is_a_template=True, other_config=other_config),
    )


def test_a_template_is_provisioned_with_its_disks() -> None:
    wanted = (
        f'<provision><disk device="0" size="{GIB}" sr="{SR_UUID}" bootable="true"'
        ' type="system"/></provision>'
    )
    example = a_template(wanted).when_called("VM.provision", VM).then_apply()
    assert record(example, "VM", VM)["is_a_template"]
    example = host_succeeded(example, 1).then_apply()
    vm = record(example, "VM", VM)
    assert (vm["is_a_template"], vm["other_config"]) == (False, {})
    (vbd,) = [record(example, "VBD", ref) for ref in vm["VBDs"]]
    assert (vbd["userdevice"], vbd["bootable"], vbd["VDI"]) == ("0", True, CLONE)
    assert example.pool.vms[VM].resident_on != HOST


def disks_on(*devices: str) -> str:
    disks = [f'<disk device="{device}" size="{GIB}" sr="{SR_UUID}"/>' for device in devices]
    return f"<provision>{''.join(disks)}</provision>"


def test_each_disk_of_a_template_has_a_device_of_its_own() -> None:
    example = (
        a_template(disks_on("", "3", "autodetect")).when_called("VM.provision", VM).then_apply()
    )
    vm = record(host_succeeded(example, 1).then_apply(), "VM", VM)
    assert sorted(record(example, "VBD", vbd)["userdevice"] for vbd in vm["VBDs"]) == [
        *("0", "1", "3")
    ]
    twice = a_template(disks_on("xvda", "0"))
    twice.when_called("VM.provision", VM).then_refused("DEVICE_ALREADY_EXISTS", "0")


def test_device_numbers_are_reserved_during_provisioning() -> None:
    example = a_template(disks_on("0")).and_given(vdi_created())
    example = example.when_called("VM.provision", VM).then_apply()
    example.when_called("VBD.create", vbd_record(userdevice="0")).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "provision", task(1)
    )


def test_a_template_without_disks_is_a_vm_immediately() -> None:
    example = a_template("").when_called("VM.provision", VM).then_apply()
    assert not record(example, "VM", VM)["is_a_template"]


def test_a_post_install_script_runs_on_the_new_disks_before_the_template_is_a_vm() -> None:
    wanted = f'<provision><disk device="3" size="{GIB}" sr="{SR_UUID}"/></provision>'
    example = a_template(wanted, postinstall="debian").when_called("VM.provision", VM).then_apply()
    assert action_of(example, 1).post_install == PostInstall(
        script="debian", vm=VM_UUID, devices=("3",)
    )
    assert record(example, "VM", VM)["is_a_template"]
    done = host_succeeded(example, 1).then_apply()
    vm = record(done, "VM", VM)
    assert (vm["is_a_template"], vm["other_config"]) == (False, {})


def test_a_script_that_no_host_would_run_is_refused_immediately() -> None:
    example = a_template("", postinstall="debian").and_given(host_described(1))

    refusal = example.when_called("VM.provision", VM).refusal

    assert refusal is not None
    assert refusal.code == "OPERATION_NOT_ALLOWED"
    assert "postinstall_directory" in refusal.parameters[0]


def test_a_script_that_fails_leaves_the_template_as_it_was() -> None:
    wanted = f'<provision><disk device="0" size="{GIB}" sr="{SR_UUID}"/></provision>'
    example = a_template(wanted, postinstall="debian")
    before = record(example, "VM", VM)
    example = example.when_called("VM.provision", VM).then_apply()
    failure = ("XAPI_HOOK_FAILED", "debian", "it failed", "no such mirror", "1")
    example = host_failed(example, 1, *failure).then(
        ev.TaskFailed(task=task(1), error_info=failure)
    )
    assert record(example, "VM", VM) == before
    assert not example.pool.vdis


def test_a_template_may_have_a_script_and_no_disks() -> None:
    example = a_template("", postinstall="debian").when_called("VM.provision", VM).then_apply()
    action = action_of(example, 1)
    assert action == CreateDisks(specs=(), post_install=PostInstall(script="debian", vm=VM_UUID))
    assert record(example, "VM", VM)["is_a_template"]
    vm = record(host_succeeded(example, 1).then_apply(), "VM", VM)
    assert (vm["is_a_template"], vm["other_config"]) == (False, {})


def test_an_invalid_template_disk_is_refused_with_the_attribute_name() -> None:
    for disks, refusal in (
        ("<provision", ("INVALID_VALUE", "other_config:disks", "<provision")),
        ('<provision><disk sr="x" size="1"/></provision>', ("UUID_INVALID", "sr", "x")),
        (
            f'<provision><disk sr="{SR_UUID}" size="big"/></provision>',
            ("INVALID_VALUE", "other_config:disks:size", "big"),
        ),
    ):
        a_template(disks).when_called("VM.provision", VM).then_refused(*refusal)
