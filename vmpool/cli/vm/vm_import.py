"""`vmpool vm import`: creates VMs from a disk image, or from an XVA, OVA or OVF export."""

import hashlib
import re
import tarfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import PurePath
from typing import Annotated, Any, Final

import typer

from pool_master.core.rules.hardware.cloud_init import CloudInit
from pool_master.shell.transfers.import_choices import MEMORY_DEFAULT, ImportChoices
from pool_master.shell.transfers.ovf import OvfError, OvfVm
from shared.storage.disk_images import ImageError
from shared.storage.image_files import assert_not_iso
from shared.xenapi.installation import IMPORT_FILE, UPLOAD
from shared.xenapi.windows import EMULATED_HARDWARE
from shared.xenapi.xva import INDEX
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
    add_seed_disk,
    read_cloud_init,
)
from vmpool.cli.disks.contents import (
    assert_image_fits,
    fill_disk,
    identify_disk_file,
    import_xva,
    show_new_vm,
)
from vmpool.cli.disks.ovf_import import upload_disks
from vmpool.cli.disks.ovf_package import is_ovf_descriptor, open_package
from vmpool.cli.disks.url_import import import_url, is_url, url_file_name
from vmpool.cli.disks.vdi import SizeOption, SrOption
from vmpool.client.batch import Batch
from vmpool.client.cloud_init import encode_cloud_init
from vmpool.client.errors import OperationError, UsageError, interruptible
from vmpool.client.input_file import STANDARD_INPUT, InputFile, decompressed_head, open_input
from vmpool.client.installation import Installation, install_vms
from vmpool.client.interfaces import disconnect_vifs, network_mapping, networks_for
from vmpool.client.lookup import find
from vmpool.client.options import (
    DisconnectedFlag,
    FirmwareOption,
    JsonFlag,
    OsOption,
    SecureBootFlag,
    given_options,
    pool_session,
)
from vmpool.client.output.render import Terminal, read_secret
from vmpool.client.output.sizes import parse_capacity
from vmpool.client.pool_client import PoolClient
from vmpool.client.vm_record import choose_firmware, is_windows, vm_record, with_os_defaults
from vmpool.importing.options import ConversionOptions

XVA, OVF = "xva", "ovf"
# The pool imports exported VMs from a URL unchanged, so these options need a disk image there.
_IMAGE_OPTIONS: Final = (
    "--memory",
    "--vcpus",
    "--firmware",
    "--secure-boot",
    "--size",
    "--network",
    "--os",
)
_OVF_OPTIONS: Final = ("--only", "--keep-macs", "--property")
_EXPORT_SUFFIXES: Final = frozenset({".ova", ".ovf", ".xva"})
_EMULATED_HINT: Final = (
    "{names}: using SATA disks and e1000 NICs, for which Windows has drivers. Virtio is faster, "
    "but Windows boots from it only after it has seen a virtio disk: follow docs/how-to/windows.md "
    "before you change platform:disk_type."
)
_VIRTIO_HINT: Final = (
    "{names}: using virtio disks and NICs. If a guest from another hypervisor does not find its "
    "disk or loses its address, run `vmpool vm convert` for it."
)


FileArgument = Annotated[
    str,
    typer.Argument(
        metavar="FILE",
        help="Path or https:// URL of a disk image (raw, qcow2, VMDK, VHD, VHDX) or of "
        "exported VMs (OVA, OVF, XVA).",
    ),
]
NetworksOption = Annotated[
    list[str] | None,
    typer.Option(
        "--network",
        metavar="NETWORK",
        help="For a disk image: add a NIC on this network, or 'none' for no NIC. For an OVA or "
        "OVF: OLD=NEW maps the file's network OLD to NEW. Repeatable.",
    ),
]
KeepMacsFlag = Annotated[
    bool, typer.Option("--keep-macs", help="Keep the MAC addresses in an OVA or OVF.")
]
PropertyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--property",
        metavar="KEY=VALUE",
        help="Set a property of an OVA or OVF (repeatable). For a KEY alone, such as a password, "
        "ask for the value, or read a line of standard input.",
    ),
]
ConvertFlag = Annotated[
    bool, typer.Option("--convert", help="Then adapt each Linux guest, as `vm convert` does.")
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="Import only this VM from an OVA or OVF with several VMs (repeatable)."
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class _ImportOptions:
    """The options of `vm import`. An empty or zero value means that it was not given.

    `only` selects VMs in a package, `networks` are the references for a disk image's NICs, and
    `memory` and `size` are in bytes.
    """

    name: str
    only: tuple[str, ...]
    memory: int
    vcpus: int
    firmware: str
    has_secure_boot: bool
    system: str
    size: int
    networks: tuple[str, ...]
    choices: ImportChoices
    cloud_init: CloudInit
    properties: dict[str, str]
    is_template: bool
    checksum: str

    def adapt(self, new: Installation) -> Installation:
        """Return an installation with the options for cloud-init and --template."""
        record = {**new.record, "is_a_template": self.is_template}
        return replace(new, record=record, cloud_init=encode_cloud_init(self.cloud_init))

    def image_installation(self, name: str, source: str, image_size: int = 0) -> Installation:
        """Return the installation of a VM for one disk image. `name` is the VM's default name."""
        record = vm_record(
            name=self.name or name,
            memory=self.memory or MEMORY_DEFAULT,
            vcpus=self.vcpus,
            boot_order="c",
            firmware=self.firmware,
            secure_boot=self.has_secure_boot,
            base=with_os_defaults({}, self.system, is_installed=True),
        )
        link = {"disconnected": self.choices.is_disconnected}
        detections = {"detect_firmware": not self.firmware, "detect_OS": not self.system}
        new = Installation(
            record=record,
            disks=[{"source": source, "virtual_size": self.size or image_size}],
            vifs=[{"network": ref, **link} for ref in self.networks],
            options={"SR": self.choices.sr, **detections},
        )
        return self.adapt(new)

    def override(self, vm: OvfVm, default_name: str) -> OvfVm:
        """Return the description of an exported VM with the values that the options replace."""
        if self.firmware:
            vm = replace(vm, has_uefi=self.firmware == "uefi", has_secure_boot=self.has_secure_boot)
        if self.system and not vm.is_foreign:
            raise UsageError(f"{vm.name} was exported by vmpool and keeps its hardware: omit --os")
        return replace(
            vm,
            name=self.name or vm.name or default_name,
            memory=self.memory or vm.memory,
            vcpus=self.vcpus or vm.vcpus,
            is_windows=is_windows(self.system) if self.system else vm.is_windows,
        )


MemoryOption = Annotated[
    str,
    typer.Option(
        metavar="SIZE", help="Memory size, such as 512MiB or 2GiB. Default: from the file, or 1GiB."
    ),
]
NameOption = Annotated[
    str, typer.Option(metavar="NAME", help="Name of the VM. Default: from the file.")
]
VcpusOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        show_default=False,
        min=0,
        help="Number of virtual CPUs. Default: from the file, or 1.",
    ),
]


ChecksumOption = Annotated[
    str,
    typer.Option(
        "--sha256", metavar="SUM", help="Refuse the disk image unless it has this SHA-256 checksum."
    ),
]


def import_vm(
    context: typer.Context,
    file: FileArgument,
    *,
    name: NameOption = "",
    only: OnlyOption = None,
    memory: MemoryOption = "",
    vcpus: VcpusOption = 0,
    system: OsOption = "",
    firmware: FirmwareOption = "",
    secure_boot: SecureBootFlag = False,
    network: NetworksOption = None,
    keep_macs: KeepMacsFlag = False,
    properties: PropertyOption = None,
    convert: ConvertFlag = False,
    disconnected: DisconnectedFlag = False,
    sr: SrOption = "",
    size: SizeOption = "",
    cloud_init: CloudInitOption = "",
    network_config: NetworkConfigOption = "",
    template: Annotated[bool, typer.Option("--template", help="Import as a template.")] = False,
    sha256: ChecksumOption = "",
    ssh_key: SshKeysOption = None,
    guest_user: GuestUserOption = "",
    guest_password: GuestPasswordFlag = False,
    ip: IpOption = None,
    gateway: GatewayOption = None,
    dns: DnsOption = None,
    guest_agent: GuestAgentFlag = None,
    as_json: JsonFlag = False,
) -> None:
    """Import a disk image or exported VMs as halted VMs, and print their UUIDs."""
    terminal = Terminal(is_json=as_json)
    if guest_password and file in STANDARD_INPUT:
        raise UsageError("--guest-password reads standard input, so give the image as a file")
    settings = read_cloud_init(terminal, context.params)
    with ExitStack() as stack:
        source = None if is_url(file) else stack.enter_context(open_input(file))
        kind = detect_export_format(source) if source else ""
        _refuse_iso(source or file)
        _check_command(context, kind)
        with pool_session(context) as client:
            options = _resolve_options(client, context.params, settings, is_export=bool(kind))
            vms, kind = _import(client, terminal, source or file, options)
            _finish(client, terminal, vms, is_export=bool(kind), converts=convert)
    if source is None and kind:
        _fail_on_unapplied_options(given_options(context), vm_count=len(vms))


def _resolve_options(
    client: PoolClient, given: dict[str, Any], cloud_init: CloudInit, *, is_export: bool
) -> _ImportOptions:
    """Convert the command's parameters, which `given` has by name."""
    return _ImportOptions(
        name=given["name"],
        only=tuple(given["only"] or ()),
        memory=_capacity(given["memory"]),
        vcpus=given["vcpus"],
        firmware=choose_firmware(given["firmware"], secure_boot=given["secure_boot"]),
        has_secure_boot=given["secure_boot"],
        system=given["system"],
        size=_capacity(given["size"]),
        networks=() if is_export else networks_for(client, given["network"]),
        choices=ImportChoices(
            sr=find(client, "SR", given["sr"]) if given["sr"] else "",
            networks=network_mapping(client, given["network"]) if is_export else {},
            keeps_macs=given["keep_macs"],
            is_disconnected=given["disconnected"],
        ),
        cloud_init=cloud_init,
        properties=_read_properties(given["properties"] or (), given["file"]),
        is_template=given["template"],
        checksum=given["sha256"].lower(),
    )


def _read_properties(entries: Sequence[str], file: str) -> dict[str, str]:
    """Return the values of --property by key, and ask for those that have none."""
    properties = {}
    for key, sign, value in (entry.partition("=") for entry in entries):
        if not sign and file in STANDARD_INPUT:
            raise UsageError("--property KEY reads standard input, so give the OVA as a file")
        properties[key.strip()] = value if sign else read_secret(f"Value of {key}: ")
        if not (sign or properties[key.strip()]):
            raise UsageError("the value of a --property is empty: type it, or use KEY=VALUE")
    return properties


def _check_command(context: typer.Context, kind: str) -> None:
    """Raise the errors that need no pool. `kind` is the result of `detect_export_format`."""
    given = context.params
    if "--sha256" in given_options(context):  # An unset shell variable gives an empty value.
        _check_checksum_option(given["sha256"], kind)
    _check_url_options(given["file"], given_options(context))
    _check_options(kind, given)
    if given["convert"]:
        from vmpool.importing.overlays import check_tools

        if given["template"]:
            raise UsageError("--convert needs a VM that can boot once: omit --template")
        check_tools()


def _finish(
    client: PoolClient, terminal: Terminal, vms: list[str], *, is_export: bool, converts: bool
) -> None:
    """Print the new VMs, and convert them if requested."""
    if not is_export:
        _print_chosen_hardware(client, terminal, *vms)
    elif not converts:
        _print_driver_hints(client, terminal, vms)
    results = [show_new_vm(client, terminal, vm) for vm in vms]
    if converts:
        from vmpool.importing.conversion import convert_vm

        terminal.print_note(
            "The import is complete. If a conversion fails, repeat only `vmpool vm convert`."
        )
        batch = Batch(client, terminal, len(vms))
        with interruptible("the conversion has not finished"):
            for result in results:
                with batch.item(result["name_label"]):
                    convert_vm(client, terminal, result["ref"], ConversionOptions())
        batch.finish()


def _refuse_iso(file: InputFile | str) -> None:
    """Raise an `OperationError` for an ISO image. The pool checks the content of a URL."""
    try:
        if isinstance(file, str):
            assert_not_iso(url_file_name(file))
        else:
            assert_not_iso(file.name, decompressed_head(file))
    except ImageError as error:
        raise OperationError(str(error)) from error


def _check_url_options(file: str, given: list[str]) -> None:
    """Raise a `UsageError` if `file` is a URL, and its name shows that an option cannot apply."""
    if not is_url(file):
        return
    name = url_file_name(file)
    is_export = not _EXPORT_SUFFIXES.isdisjoint(PurePath(name.lower()).suffixes[-2:])
    if unusable := [x for x in given if x in _OVF_OPTIONS or (is_export and x in _IMAGE_OPTIONS)]:
        raise UsageError(
            f"{', '.join(unusable)} cannot be used for {name}, because the pool imports exported "
            "VMs from a URL unchanged. Change the VMs after the import, or download the file first."
        )


def _fail_on_unapplied_options(given: list[str], *, vm_count: int) -> None:
    """Raise an `OperationError` if an option was not applied to exported VMs from a URL.

    The VMs are kept, so that the download need not be repeated.
    """
    if unapplied := [x for x in given if x in _IMAGE_OPTIONS or (x == "--name" and vm_count > 1)]:
        raise OperationError(
            f"the import has finished without {', '.join(unapplied)}, because the URL contains "
            "exported VMs instead of a disk image. Change the VMs with `vmpool vm set`."
        )


def _check_checksum_option(checksum: str, kind: str) -> None:
    if not re.fullmatch(r"[0-9a-fA-F]{64}", checksum):
        raise UsageError("--sha256 needs 64 hexadecimal digits, as sha256sum prints them")
    if kind:
        raise UsageError("--sha256 applies only to disk images, not to exported VMs")


def _verify_checksum(source: InputFile, expected: str) -> None:
    """Raise an `OperationError` unless a seekable file has this SHA-256 checksum."""
    actual = hashlib.file_digest(source.file, "sha256").hexdigest()  # type: ignore[call-overload]
    source.file.seek(0)
    if actual != expected:
        raise OperationError(
            f"{source.name} has the sha256 checksum {actual} instead of {expected}, so it is damaged "
            "or has been replaced: check its source, and try again"
        )


def _capacity(text: str) -> int:
    return parse_capacity(text) if text else 0


def _check_options(kind: str, given: dict[str, Any]) -> None:
    """Raise a `UsageError` if an option does not apply to this kind of file.

    `kind` is XVA, OVF, or "" for a disk image or URL. `given` has the parameters by name.
    """
    if given["only"] and kind != OVF:
        raise UsageError("--only applies only to OVA and OVF files, which can contain several VMs")
    if given["properties"] and kind != OVF:
        raise UsageError("--property applies only to OVA and OVF files")
    if given["keep_macs"] and kind != OVF:
        raise UsageError(
            "--keep-macs applies only to OVA and OVF files. For an XVA, use "
            "`vmpool xe vm-import filename=FILE preserve=true`."
        )
    if kind and given["size"]:
        raise UsageError(
            "--size applies only to disk images, because an exported VM has its own disks"
        )
    if kind == XVA and given["network"]:
        raise UsageError(
            "--network does not apply to an XVA. Before the import, map its networks with "
            "`vmpool network set NEW stands-for=OLD`."
        )
    hardware = ("memory", "vcpus", "firmware", "secure_boot", "system")
    if kind == XVA and any(given[name] for name in hardware):
        raise UsageError(
            "an XVA defines the VM's hardware. Omit the hardware options, and change the VM "
            "after the import."
        )


def detect_export_format(source: InputFile) -> str:
    """Return XVA or OVF for a file with exported VMs, or "" for a disk image.

    Any tar archive that is not an XVA counts as OVF, and any unrecognized file as a disk image.
    """
    if is_ovf_descriptor(source):
        return OVF
    with suppress(tarfile.HeaderError):
        head = decompressed_head(source)[: tarfile.BLOCKSIZE]
        # Only an XVA has a fixed first member. The members of an OVA can be in any order.
        return XVA if tarfile.TarInfo.frombuf(head, "utf-8", "replace").name == INDEX else OVF
    return ""


def _import(
    client: PoolClient, terminal: Terminal, file: InputFile | str, options: _ImportOptions
) -> tuple[list[str], str]:
    """Import a local file or a URL as halted VMs.

    A local file is detected as an XVA, an OVF package or a disk image. A disk image gets a new VM.

    Returns:
        The references of the new VMs, and the export format. That is "" for a disk image, and OVF
        for any exported VMs from a URL.
    """
    if isinstance(file, str):
        return _import_from_url(client, terminal, file, options)
    kind = detect_export_format(file)
    return {XVA: _import_xva, OVF: _import_ovf}.get(kind, _import_image)(
        client, terminal, file, options
    ), kind


def _import_image(
    client: PoolClient, terminal: Terminal, source: InputFile, options: _ImportOptions
) -> list[str]:
    with source.as_seekable() as seekable:
        if options.checksum:
            _verify_checksum(seekable, options.checksum)
        image = identify_disk_file(seekable)
        assert_image_fits(source.name, image.header.virtual_size, options.size)

        def upload(_task: str, vdis: list[str]) -> None:
            seekable.file.seek(0)
            fill_disk(client, terminal, image, *vdis)

        installation = options.image_installation(source.stem, UPLOAD, image.header.virtual_size)
        return install_vms(client, terminal, replace(installation, upload=upload))


class _ExportedVms(Exception):
    """Ends the installation for a URL that contained exported VMs. `args` are their references."""


def _import_from_url(
    client: PoolClient, terminal: Terminal, url: str, options: _ImportOptions
) -> tuple[list[str], str]:
    """Make the pool import the file at a URL, and create a VM for it if it is a disk image.

    The disk is enlarged if --size exceeds its size. Exported VMs keep their hardware, and the
    caller reports the options that were not applied to them.

    Returns:
        The references of the new VMs, and "" for a disk image or OVF for exported VMs of any
        format.
    """
    name = url_file_name(url)

    def download(task: str, vdis: list[str]) -> None:
        query = {"sr_id": options.choices.sr, "installation": task, "sha256": options.checksum}
        refs = import_url(client, terminal, url, **query)
        if refs != vdis:
            raise _ExportedVms(*refs)
        assert_image_fits(name, client.call("VDI.get_virtual_size", *vdis), options.size)

    installation = options.image_installation(PurePath(name).stem, IMPORT_FILE)
    try:
        return install_vms(client, terminal, replace(installation, upload=download)), ""
    except _ExportedVms as exported:
        return _adjust_exported_vms(client, [*exported.args], options), OVF


def _adjust_exported_vms(client: PoolClient, vms: list[str], options: _ImportOptions) -> list[str]:
    """Apply the options that leave the hardware unchanged to imported VMs, and return the VMs."""
    if options.name and len(vms) == 1:
        client.call("VM.set_name_label", *vms, options.name)
    for vm in vms:
        if options.choices.is_disconnected:
            disconnect_vifs(client, vm)
        add_seed_disk(client, vm, options.cloud_init)
        if options.is_template:
            client.call("VM.set_is_a_template", vm, True)
    return vms


def _import_ovf(
    client: PoolClient, terminal: Terminal, source: InputFile, options: _ImportOptions
) -> list[str]:
    from pool_master.shell.transfers.ovf_properties import with_properties
    from vmpool.importing.vms import import_vms

    with open_package(source) as package:
        selected = [options.override(x, source.stem) for x in _select_vms(package.vms, options)]
        try:
            selected = with_properties(selected, options.properties)
        except OvfError as error:
            raise UsageError(str(error)) from error
        upload = partial(upload_disks, client, terminal, package)
        vms = import_vms(
            client, terminal, selected, options.choices, upload=upload, adapt=options.adapt
        )
    if left_out := dict.fromkeys(chain.from_iterable(each.left_out for each in selected)):
        terminal.print_note(f"Not imported: {'; '.join(left_out)}.")
    if (
        any(not value for each in selected for _, value in each.environment)
        and not options.properties
    ):
        terminal.print_note("To set OVF properties, import the file with --property KEY=VALUE.")
    for each in (each for each in selected if each.adjusted):
        terminal.print_note(f"{each.name}: {' '.join(each.adjusted)}")
    return vms


def _select_vms(vms: tuple[OvfVm, ...], options: _ImportOptions) -> list[OvfVm]:
    """Return the VMs that --only names, or all VMs without that option.

    Raises:
        UsageError: A name is not in the package, or --name was given for several VMs.
    """
    names = [each.name for each in vms]
    if unknown := [name for name in options.only if name not in names]:
        raise UsageError(f"--only {unknown[0]}: no such VM. The file contains {', '.join(names)}")
    chosen = [each for each in vms if not options.only or each.name in options.only]
    if options.name and len(chosen) > 1:
        raise UsageError(
            f"--name requires a single VM, but the file contains {', '.join(names)}. Select one "
            "with --only."
        )
    return chosen


def _import_xva(
    client: PoolClient, terminal: Terminal, source: InputFile, options: _ImportOptions
) -> list[str]:
    query = {"sr_id": options.choices.sr} if options.choices.sr else {}
    return _adjust_exported_vms(client, import_xva(client, terminal, source, **query), options)


def _print_chosen_hardware(client: PoolClient, terminal: Terminal, vm: str) -> None:
    """Print the settings of a disk image's VM that its partition table can decide."""
    record = client.call("VM.get_record", vm)
    firmware = record["HVM_boot_params"].get("firmware", "bios").upper()
    is_emulated = EMULATED_HARDWARE.items() <= record["platform"].items()
    devices = "the settings for Windows (SATA, e1000)" if is_emulated else "virtio devices"
    terminal.print_note(
        f"{record['name_label']}: using {firmware} and {devices}. The partition table decides "
        "this, unless you give --firmware and --os."
    )


def _print_driver_hints(client: PoolClient, terminal: Terminal, vms: list[str]) -> None:
    """Print advice on guest drivers, once for the SATA VMs and once for the virtio VMs.

    Each note names its VMs, which are grouped by platform:disk_type.
    """
    names: dict[str, list[str]] = {}
    for vm in vms:
        record = client.call("VM.get_record", vm)
        is_emulated = record["platform"].get("disk_type") == EMULATED_HARDWARE["disk_type"]
        names.setdefault(_EMULATED_HINT if is_emulated else _VIRTIO_HINT, []).append(
            record["name_label"]
        )
    for hint, vm_names in names.items():
        terminal.print_note(hint.format(names=", ".join(vm_names)))
