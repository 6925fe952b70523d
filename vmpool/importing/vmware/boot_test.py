"""Converts and boots a clone of the last pass in an isolated network. The copy is not changed."""

import time

from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from shared.xenapi.vm_keys import VMWARE_SOURCE
from vmpool.backup.restore.verify import (
    BootCriteria,
    create_isolated_network,
    remove_job_objects,
    resolve_boot_criteria,
    wait_for_boot,
)
from vmpool.client.disks import existing_vms, restore_tpm
from vmpool.client.errors import OperationError
from vmpool.client.tasks import run_task
from vmpool.client.uninstallation import uninstall
from vmpool.importing.conversion import convert_vm
from vmpool.importing.overlays import check_tools
from vmpool.importing.vmware.pool_copy import await_idle
from vmpool.importing.vmware.vm_import import VmImport


def boot_clone(vm: VmImport, criteria: BootCriteria) -> str:
    """Run the test, delete the clone, and return the evidence of its boot."""
    client, progress, record = vm.client, vm.progress, vm.copy.record()
    if not record or vm.state.snapshot not in record["snapshots"]:
        raise OperationError("it has no complete pass: first run `vmpool vmware copy`")
    pattern, ports = resolve_boot_criteria(record["other_config"], criteria.expected, criteria.port)
    if vm.planned.convert:
        check_tools()
    vm.state.has_clone = True
    vm.states.save()
    try:
        clone = _create_clone(vm)
        if record["VTPMs"]:
            restore_tpm(client, clone, "")
        if vm.planned.convert:
            started_at, call = time.monotonic(), ("VM.snapshot", clone, "unconverted", (), True)
            snapshot = run_task(client, progress, *call, label="Taking a snapshot").value
            convert_vm(client, progress, clone, vm.planned.conversion, snapshot)
            vm.state.conversion_s = round(time.monotonic() - started_at, 2)
        run_task(
            client,
            progress,
            "VM.start",
            clone,
            False,
            False,
            label=f"Starting a clone of {vm.name}",
        )
        progress.notify(f"Waiting for the clone of {vm.name} to boot")
        return wait_for_boot(
            client, clone, pattern, ports if record["VIFs"] else (), criteria.timeout_s
        )
    finally:
        client.disconnect()
        remove_clone(vm)


def _create_clone(vm: VmImport) -> str:
    """Clone the last pass. The clone is a template, and cannot start, until it is isolated."""
    call, snapshot = vm.client.call, vm.state.snapshot
    clone = run_task(
        vm.client, vm.progress, "VM.clone", snapshot, _clone_name(vm), label=f"Cloning {vm.name}"
    ).value
    for vif in call("VM.get_VIFs", clone):
        call("VIF.destroy", vif)
    network = create_isolated_network(vm.client, _job(vm))
    for vif in call(
        "VM.get_VIFs", snapshot
    ):  # The guest may recognize its NICs by their addresses.
        call("VIF.create", call("VIF.get_record", vif) | {"VM": clone, "network": network})
    call("VM.set_is_a_template", clone, False)
    return clone


def remove_clone(vm: VmImport) -> None:
    """Delete the clone and the network of a test, also of one that has crashed."""
    if not vm.state.has_clone:
        return
    client = vm.client
    for snapshot in existing_vms(client, [vm.state.snapshot]):
        await_idle(client, snapshot)
    for ref, clone in existing_vms(
        client, client.call("VM.get_by_name_label", _clone_name(vm))
    ).items():
        if ref != vm.state.vm and clone["other_config"].get(VMWARE_SOURCE, "").startswith(vm.uuid):
            await_idle(client, ref)
            if client.call("VM.get_power_state", ref) != "Halted":
                client.call("VM.hard_shutdown", ref)
            uninstall(client, vm.progress, ref, None)
    remove_job_objects(client, _job(vm))
    vm.state.has_clone = False
    vm.states.save()


def _clone_name(vm: VmImport) -> str:
    return f"vmware-test-{vm.state.token}"


def _job(vm: VmImport) -> OwningJob:
    return OwningJob(JobPurpose.BOOT_TEST, vm.uuid)
