"""`vmpool vm create`: creates VMs, and optionally starts them and waits for SSH."""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest
from typing import Annotated, Any, Final

import typer

from pool_master.core.rules.hardware.cloud_init import CloudInit
from shared.xenapi.errors import InvalidValue
from vmpool.cli.disks.cloud_init import (
    CloudInitOption,
    DnsOption,
    GatewayOption,
    GuestAgentFlag,
    GuestPasswordFlag,
    GuestUserOption,
    IpOption,
    NetworkConfigOption,
    SshKeysOption,
    read_cloud_init,
)
from vmpool.cli.disks.contents import show_new_vm
from vmpool.cli.disks.vdi import SrOption
from vmpool.cli.vm.actions import explaining_failed_start
from vmpool.cli.vm.login import wait_for_ssh
from vmpool.client.api import api
from vmpool.client.batch import Batch
from vmpool.client.cloud_init import encode_cloud_init
from vmpool.client.errors import NotFound, UsageError
from vmpool.client.installation import Installation, download_image, install_vms
from vmpool.client.interfaces import networks_for
from vmpool.client.lookup import find
from vmpool.client.options import (
    FirmwareOption,
    JsonFlag,
    NameOption,
    NetworksOption,
    NewVmName,
    OsOption,
    SecureBootFlag,
    TpmFlag,
    given_options,
    pool_session,
)
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import parse_capacity
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tasks import run_task
from vmpool.client.vm_record import read_record, vm_record, wants_tpm, with_os_defaults

COUNT_MAX: Final = 100
# The command's options by parameter name.
Options = Mapping[str, Any]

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
    str,
    typer.Option(
        metavar="SIZE", help="Memory size, such as 96MiB or 2GiB. Default: the image's, or 256MiB."
    ),
]
VcpusOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        show_default=False,
        min=0,
        help="Number of virtual CPUs. Default: the image's, or 1.",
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
    str,
    typer.Option(
        metavar="SIZE", help="Size of the image's disk, or of an empty one, such as 20GiB."
    ),
]


ImageOption = Annotated[
    str,
    typer.Option(
        "--image",
        metavar="IMAGE",
        help="Cloud image in the catalog (see `vmpool image list`), or a template.",
    ),
]
HostOption = Annotated[
    str,
    typer.Option(
        "--on", metavar="HOST", help="Preferred host. The image is copied there if necessary."
    ),
]
CountOption = Annotated[
    int,
    typer.Option(
        metavar="N", min=1, max=COUNT_MAX, help="Create several VMs, named NAME-1 to NAME-N."
    ),
]
WaitFlag = Annotated[
    bool,
    typer.Option(
        "--wait", help="Start the VM, wait for its SSH server, and print the ssh command."
    ),
]
TimeoutOption = Annotated[
    int, typer.Option(metavar="SECONDS", min=1, help="Maximum time for --wait.")
]
SecurityGroupsOption = Annotated[
    list[str] | None,
    typer.Option(metavar="SECURITY_GROUP", help="Give all NICs this security group. Repeatable."),
]


def create(
    context: typer.Context,
    name: NewVmName = "",
    *,
    name_option: NameOption = "",
    image: ImageOption = "",
    memory: MemoryOption = "",
    vcpus: VcpusOption = 0,
    disk: DiskOption = "",
    sr: SrOption = "",
    on: HostOption = "",
    network: NetworksOption = None,
    security_group: SecurityGroupsOption = None,
    kernel: KernelOption = "",
    ramdisk: RamdiskOption = "",
    args: Annotated[str, typer.Option(metavar="TEXT", help="Kernel command line.")] = "",
    boot_order: BootOrderOption = "",
    system: OsOption = "",
    firmware: FirmwareOption = "",
    secure_boot: SecureBootFlag = False,
    tpm: TpmFlag = False,
    description: Annotated[str, typer.Option(metavar="TEXT", help="Description of the VM.")] = "",
    template: Annotated[bool, typer.Option("--template", help="Create a template.")] = False,
    cloud_init: CloudInitOption = "",
    network_config: NetworkConfigOption = "",
    ssh_key: SshKeysOption = None,
    guest_user: GuestUserOption = "",
    guest_password: GuestPasswordFlag = False,
    ip: IpOption = None,
    gateway: GatewayOption = None,
    dns: DnsOption = None,
    guest_agent: GuestAgentFlag = None,
    count: CountOption = 1,
    start: Annotated[bool, typer.Option("--start", help="Start the VM.")] = False,
    wait: WaitFlag = False,
    timeout: TimeoutOption = 300,
    from_json: RecordFile = "",
    as_json: JsonFlag = False,
) -> None:
    """Create a VM, empty or from a cloud image or a template, and print its UUID."""
    terminal, options = Terminal(is_json=as_json), context.params
    _check_options(given_options(context), count=count)
    settings, record = read_cloud_init(terminal, options), _record(options)
    _check_network_config(settings.network_config, count=count)
    with pool_session(context) as client:
        new = _installation(client, terminal, options, record=record, settings=settings)
        _warn_of_duplicates(client, terminal, names := _names(new.name, count))
        vms = [_create(client, terminal, new, x, is_started=start or wait) for x in names]
        if wait:
            _print_logins(Batch(client, terminal, len(vms)), vms, timeout_s=timeout)


def _names(name: str, count: int) -> list[str]:
    return [f"{name}-{n}" for n in range(1, count + 1)] if count > 1 else [name]


def _check_options(given: list[str], *, count: int) -> None:
    """Raise a `UsageError` for options that exclude each other, or that would have no effect."""
    if "--template" in given and {"--start", "--wait"} & {*given}:
        raise UsageError("--template creates a template, which cannot be started")
    if "--template" in given and "--image" in given:
        raise UsageError("--template creates a template. To use one, give only --image TEMPLATE")
    if count > 1 and "--ip" in given:
        raise UsageError("--ip would give all VMs the same address: create them one by one")
    if "--timeout" in given and "--wait" not in given:
        raise UsageError("--timeout applies only to --wait")


def _check_network_config(data: bytes, *, count: int) -> None:
    """Raise a `UsageError` if several VMs would get a static address. The pool checks the rest."""
    from pool_master.core.rules.hardware.guest_yaml import nic_addresses

    with suppress(InvalidValue):
        if count > 1 and nic_addresses(data):
            raise UsageError(
                "--network-config would give all VMs one address: create them one by one"
            )


def _record(options: Options) -> dict[str, Any]:
    """Return the VM's record. With --image, it has only the fields that the options set."""
    base = read_record(options["from_json"]) if options["from_json"] else {}
    base = with_os_defaults(
        base, options["system"], firmware=options["firmware"], is_installed=bool(options["image"])
    )
    memory = parse_capacity(options["memory"]) if options["memory"] else 0
    record = vm_record(
        name=options["name"] or options["name_option"],
        memory=memory,
        vcpus=options["vcpus"],
        boot_order=options["boot_order"],
        firmware=options["firmware"],
        secure_boot=options["secure_boot"],
        base=base,
        is_a_template=options["template"],
        PV_kernel=options["kernel"],
        PV_ramdisk=options["ramdisk"],
        PV_args=options["args"],
        name_description=options["description"],
    )
    if not options["image"]:
        return record
    defaults, given = vm_record(name="default"), {*base, "name_label"}
    given |= {"memory_static_max"} if memory else set()
    given |= {"VCPUs_max"} if options["vcpus"] else set()
    changed = {key: x for key, x in record.items() if key in given or x != defaults.get(key)}
    return {"name_description": "", **changed}


def _installation(
    client: PoolClient,
    terminal: Terminal,
    options: Options,
    *,
    record: dict[str, Any],
    settings: CloudInit,
) -> Installation:
    """Return the installation of one VM. A catalog image is downloaded if necessary."""
    sr = find(client, "SR", options["sr"]) if options["sr"] else ""
    affinity = {"affinity": find(client, "host", options["on"])} if options["on"] else {}
    networks = networks_for(client, options["network"])
    disk = {"virtual_size": parse_capacity(options["disk"])} if options["disk"] else {}
    is_started = options["start"] or options["wait"]
    if options["wait"] and not networks:
        raise UsageError("--wait needs a network: choose one with --network")
    groups = [
        api(client).security_group.get_name_label(find(client, "security_group", x))
        for x in options["security_group"] or ()
    ]
    nic: dict[str, object] = {"security_groups": ",".join(groups)} if groups else {}
    new = Installation(
        record=record | affinity,
        disks=[disk | {"type": "system"}] if disk else [],
        vifs=[{"network": ref, **nic} for ref in networks],
        options={
            "SR": sr,
            "TPM": options["tpm"] or wants_tpm(record),
            "assert_can_start": is_started,
        },
        cloud_init=encode_cloud_init(settings),
    )
    if not options["image"]:
        return new
    template = _find_template(client, terminal, options["image"], sr=sr)
    source = client.call("VM.get_record", template)
    # Other templates may have no cloud-init, or settings that a new seed disk would replace.
    if options["guest_agent"] is None and (source.get("catalog_image") or new.cloud_init):
        new = replace(new, cloud_init={**new.cloud_init, "guest_agent": "true"})
    if source.get("catalog_image") and not any(
        (settings.ssh_keys, settings.password, settings.user_data)
    ):
        terminal.print_note("Nobody can log in without --ssh-key or --guest-password.", "yellow")
    return replace(
        new,
        template=template,
        disks=[disk | {"template_disk": "0"}] if disk else [],
        vifs=_template_vifs(client, source, networks, nic, is_chosen=bool(options["network"])),
        options={**new.options, "full_copy": sr and not _srs_of(client, source) <= {sr}},
    )


def _find_template(client: PoolClient, terminal: Terminal, name: str, *, sr: str) -> str:
    """Return the template of a catalog image. Only another name can be that of a template."""
    catalog = {image["name"]: image["template"] for image in client.call("VM.get_images")}
    if name in catalog:
        return str(catalog[name] or download_image(client, terminal, name, sr=sr))
    try:
        return find(client, "VM", name, {"is_a_template": True})
    except NotFound as error:
        raise NotFound(f"{error}. The image catalog has: {', '.join(catalog)}") from None


def _template_vifs(
    client: PoolClient,
    template: dict[str, Any],
    networks: tuple[str, ...],
    nic: dict[str, object],
    *,
    is_chosen: bool,
) -> list[dict[str, object]]:
    """Return the entries for the NICs. Chosen networks replace those of the template's NICs.

    `nic` has the settings for all of them.
    """
    devices = sorted((client.call("VIF.get_device", vif) for vif in template["VIFs"]), key=int)
    if devices and not is_chosen:
        return [{"device": x, **nic} for x in devices if nic]
    return [
        {"device": x, "network": ref or NULL, **nic} for x, ref in zip_longest(devices, networks)
    ]


def _srs_of(client: PoolClient, vm: dict[str, Any]) -> set[str]:
    vbds = (client.call("VBD.get_record", ref) for ref in vm["VBDs"])
    return {client.call("VDI.get_SR", vbd["VDI"]) for vbd in vbds if vbd["type"] == "Disk"}


def _warn_of_duplicates(client: PoolClient, terminal: Terminal, names: list[str]) -> None:
    for name in names:
        others = client.call("VM.get_by_name_label", name)
        if not all(client.call("VM.get_is_a_snapshot", ref) for ref in others):
            text = f"Another VM is named {name}, so commands will need the UUID of each."
            terminal.print_note(f"{text} To rename one, run: vmpool vm rename UUID NAME", "yellow")


def _create(
    client: PoolClient, terminal: Terminal, new: Installation, name: str, *, is_started: bool
) -> tuple[str, dict[str, str]]:
    """Create one VM and print its UUID, and then start it if requested.

    Returns:
        The VM's name, and its JSON result, which is printed when the command ends.
    """
    (vm,) = install_vms(client, terminal, replace(new, record={**new.record, "name_label": name}))
    result = show_new_vm(client, terminal, vm)
    if is_started:
        with explaining_failed_start(terminal, name):
            run_task(client, terminal, "VM.start", vm, False, False, label=f"Starting {name}")
    return name, result


def _print_logins(batch: Batch, vms: list[tuple[str, dict[str, str]]], *, timeout_s: int) -> None:
    """Wait for each VM, print its `ssh` command, and add the command to its JSON result."""
    deadline, terminal = time.monotonic() + timeout_s, batch.terminal
    for name, result in vms:
        terminal.print_note(f"Waiting up to {timeout_s} seconds for {name} to accept SSH.")
        with batch.item(name):
            result["ssh"] = wait_for_ssh(batch.client, result["ref"], deadline=deadline)
            terminal.print_text(result["ssh"])
    batch.finish()
