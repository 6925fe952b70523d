"""Creates VMs from the descriptions of another hypervisor's VMs.

The disks are uploaded for installations, so the pool removes them if the import does not finish.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from pool_master.core.rules.networks.mac import is_valid_mac
from pool_master.shell.transfers.import_choices import ImportChoices
from pool_master.shell.transfers.ovf import OvfVm
from pool_master.shell.transfers.ovf_installation import installation_request
from shared.xenapi.installation import UPLOAD
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.installation import Installation, install_vms
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Notice, Progress


def import_vms(
    client: PoolClient,
    progress: Progress,
    vms: Sequence[OvfVm],
    choices: ImportChoices,
    *,
    upload: Callable[[OvfVm, list[str]], None],
    adapt: Callable[[Installation], Installation] = replace,
) -> list[str]:
    """Create halted VMs with their disks, NICs and TPMs, and return their references.

    If one disk cannot be imported, no VM is created. A warning names each omitted device.

    Args:
        upload: Fills the VDIs of those disks of a VM that have a `file`. The others stay empty.
        adapt: Returns an installation with the caller's additions, such as cloud-init.

    Raises:
        UsageError: `choices` maps a network that no VM has.
        OperationError: A MAC address cannot be kept.
        ApiError: The pool has refused an installation, or it has failed.
    """

    def installation(vm: OvfVm) -> Installation:
        request = installation_request(vm, choices, source=UPLOAD)
        return Installation(
            record=request.record,
            disks=request.disks,
            vifs=request.VIFs,
            options=request.options,
            ovf_properties=request.OVF_properties,
            upload=(lambda _, vdis: upload(vm, vdis)) if any(x.file for x in vm.disks) else None,
        )

    names = dict.fromkeys(name for vm in vms for name in vm.networks)
    if unknown := [name for name in choices.networks if name not in names]:
        known = ", ".join(names) or "none"
        raise UsageError(f"no imported NIC is in the network {unknown[0]}. Their networks: {known}")
    if choices.keeps_macs:
        _check_macs(progress, vms)
    refs = install_vms(client, progress, *(adapt(installation(vm)) for vm in vms))
    for ref, vm in zip(refs, vms, strict=True):
        _warn_of_omitted_devices(client, progress, ref, vm)
    return refs


def _check_macs(progress: Progress, vms: Sequence[OvfVm]) -> None:
    """Check the addresses of all VMs before the first upload. The pool sees one VM at a time."""
    seen = set[str]()
    for vm in vms:
        for _, mac in vm.macs:
            if mac in seen or not is_valid_mac(mac):
                reason = "two NICs have it" if mac in seen else "it is malformed or multicast"
                raise OperationError(
                    f"{vm.name} cannot keep the MAC address {mac}, because {reason} (MAC_INVALID): "
                    "correct it, or import the VM with new addresses"
                )
            seen.add(mac)
        if len(vm.macs) < len(vm.networks):
            text = f"{vm.name}: NICs that were exported without a MAC address get a new one."
            progress.notify(text, Notice.WARNING)


def _warn_of_omitted_devices(client: PoolClient, progress: Progress, ref: str, vm: OvfVm) -> None:
    """Report the TPM and each NIC that the new VM `ref` lacks."""
    record = client.call("VM.get_record", ref)
    if vm.has_vtpm and not record["VTPMs"]:
        progress.notify(
            f"{vm.name} was imported without its TPM, because no host of this pool supports TPMs",
            Notice.WARNING,
        )
    devices = {client.call("VIF.get_device", vif) for vif in record["VIFs"]}
    for device, network in zip(vm.vif_devices, vm.networks, strict=True):
        if device not in devices:
            progress.notify(
                f"NIC {device} was not imported, because the pool has no network {network}, and "
                "your role cannot create it. Add a NIC with `vmpool vm add-nic VM NETWORK`.",
                Notice.WARNING,
            )
