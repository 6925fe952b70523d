"""`vmpool vm create`: creates a halted VM."""

from typing import Annotated

import typer

from vmpool.cli.disks.cloud_init import (
    CloudInitOption,
    NetworkConfigOption,
    SshKeysOption,
    encode_cloud_init,
)
from vmpool.cli.disks.cloud_init import cloud_init as read_cloud_init
from vmpool.cli.disks.contents import show_new_vm
from vmpool.cli.disks.vdi import SrOption
from vmpool.client.installation import Installation, install_vms
from vmpool.client.interfaces import networks_for
from vmpool.client.lookup import find
from vmpool.client.options import (
    FirmwareOption,
    JsonFlag,
    NameOption,
    NetworksOption,
    NewVmName,
    SecureBootFlag,
    TpmFlag,
    pool_session,
)
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import parse_capacity
from vmpool.client.vm_record import read_record, vm_record

RecordFile = Annotated[
    str,
    typer.Option(
        metavar="FILE",
        help="JSON file with fields of the XenAPI VM record, or - for standard input.",
    ),
]

KernelOption = Annotated[
    str,
    typer.Option(
        metavar="PATH",
        help="Path of a kernel in the hosts' kernel_directory, for direct kernel boot.",
    ),
]
MemoryOption = Annotated[
    str, typer.Option(metavar="SIZE", help="Memory size, such as 96MiB or 2GiB. Default: 256MiB.")
]
VcpusOption = Annotated[
    int,
    typer.Option(
        metavar="N", show_default=False, min=0, help="Number of virtual CPUs. Default: 1."
    ),
]
RamdiskOption = Annotated[
    str, typer.Option(metavar="PATH", help="Path of the kernel's initial ramdisk on the hosts.")
]
BootOrderOption = Annotated[
    str,
    typer.Option(
        metavar="ORDER", help="Boot order, as a sequence of c (disk), d (CD) and n (network)."
    ),
]
DiskOption = Annotated[
    str, typer.Option(metavar="SIZE", help="Add an empty disk of this size, such as 10GiB.")
]


def create(
    context: typer.Context,
    name: NewVmName = "",
    *,
    name_option: NameOption = "",
    memory: MemoryOption = "",
    vcpus: VcpusOption = 0,
    disk: DiskOption = "",
    sr: SrOption = "",
    network: NetworksOption = None,
    kernel: KernelOption = "",
    ramdisk: RamdiskOption = "",
    args: Annotated[str, typer.Option(metavar="TEXT", help="Kernel command line.")] = "",
    boot_order: BootOrderOption = "",
    firmware: FirmwareOption = "",
    secure_boot: SecureBootFlag = False,
    tpm: TpmFlag = False,
    description: Annotated[str, typer.Option(metavar="TEXT", help="Description of the VM.")] = "",
    template: Annotated[bool, typer.Option("--template", help="Create a template.")] = False,
    cloud_init: CloudInitOption = "",
    network_config: NetworkConfigOption = "",
    ssh_key: SshKeysOption = None,
    from_json: RecordFile = "",
    as_json: JsonFlag = False,
) -> None:
    """Create a halted VM, and print its UUID."""
    terminal = Terminal(is_json=as_json)
    seed = encode_cloud_init(read_cloud_init(terminal, cloud_init, network_config, ssh_key))
    record = vm_record(
        name=name or name_option,
        memory=parse_capacity(memory) if memory else 0,
        vcpus=vcpus,
        boot_order=boot_order,
        firmware=firmware,
        secure_boot=secure_boot,
        base=read_record(from_json) if from_json else {},
        is_a_template=template,
        PV_kernel=kernel,
        PV_ramdisk=ramdisk,
        PV_args=args,
        name_description=description,
    )
    disks = [{"virtual_size": parse_capacity(disk), "type": "system"}] if disk else []
    with pool_session(context) as client:
        vifs = [{"network": ref} for ref in networks_for(client, network)]
        options = {"SR": find(client, "SR", sr) if sr else "", "TPM": tpm}
        new = Installation(record=record, disks=disks, vifs=vifs, options=options, cloud_init=seed)
        show_new_vm(client, terminal, *install_vms(client, terminal, new))
