"""Finds domains that vmpool did not create, and adopts them without a restart.

The conventions of actions.py apply. Adoption changes nothing that the guest can see.

Writing vmpool's metadata is the commit point. If the agent dies before it, the domain remains
unmanaged. If the agent dies after it, the repeated command performs the remaining steps.
"""

import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import libvirt
import structlog
from msgspec.structs import replace

from host_agent.core.domains.adoption import (
    HEADER_BYTES,
    DiskFile,
    DomainFacts,
    describe_domain,
    file_disks,
    nvram_file,
    with_volumes_as_files,
)
from host_agent.core.domains.errors import Operation, translate_error
from host_agent.core.domains.migration_xml import with_persistent_tpm
from host_agent.core.domains.state import DomainStatus, state_of
from host_agent.core.domains.xml import (
    METADATA_KEY,
    METADATA_NAMESPACE,
    domain_name,
    metadata_of,
    read_metadata,
)
from host_agent.shell.libvirt.connection import LibvirtConnection
from host_agent.shell.libvirt.local_vtpms import LocalVtpms
from host_agent.shell.libvirt.process import ignoring
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.qemu.firmware import link_nvram
from shared.process.files import fsync_directory
from shared.protocol.codec import encode
from shared.protocol.messages import DomainConfig, DomainState
from shared.protocol.requests.found_domains import (
    HARDWARE,
    RESPONSE_BYTES_MAX,
    DomainsFound,
    FindDomains,
    FoundDomain,
)
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import OperationNotAllowed, VmBadPowerState

_INACTIVE_XML: Final = libvirt.VIR_DOMAIN_XML_INACTIVE
_STAT_BLOCK: Final = 512

Call = Callable[[Callable[[LibvirtConnection], Any]], Awaitable[Any]]

log = structlog.get_logger(__name__)


def find_domains(connection: Any, request: FindDomains) -> DomainsFound:
    """Describe one page of the host's domains, in UUID order, as candidates for adoption.

    The page starts after the UUID `request.after`, and is limited to `request.only` unless that is
    empty. It ends when it would exceed RESPONSE_BYTES_MAX, but always includes its first domain.
    """
    found: list[FoundDomain] = []
    size = 0
    with _translate_errors(connection):
        domains = {domain.UUIDString(): domain for domain in connection.listAllDomains(0)}
        for uuid in sorted(domains):
            if uuid <= request.after or (request.only and uuid not in request.only):
                continue
            # A domain may disappear during the scan.
            with ignoring(libvirt.VIR_ERR_NO_DOMAIN):
                each = describe_domain(_read_facts(domains[uuid]))
                size += len(encode(each))
                if found and size > RESPONSE_BYTES_MAX:
                    break
                found.append(each)
    return DomainsFound(domains=tuple(found))


async def adopt_domain(call: Call, config: DomainConfig, vtpms: LocalVtpms) -> DomainStatus:
    """Adopt the existing domain that has the VM's UUID, and return its status.

    The domain receives vmpool's metadata, is made persistent, and loses its autostart flag. The
    disk files are renamed to the pool's names for them, and the NVRAM file is linked to the pool's
    name. The TPM's state is stored before the commit point, and tracked after it, because tracked
    state is deleted from libvirt's directory when the guest stops.

    `call` runs a function with the `LibvirtConnection` in a thread.

    Raises:
        OperationNotAllowed: the domain cannot be adopted, has changed since it was found, or
            another file already has the new name of a disk. The domain remains unmanaged.
        VmBadPowerState: the domain does not exist.
    """
    if config.has_vtpm:
        await _store_tpm_state(call, config, vtpms)
    try:
        await call(lambda link: link.on_libvirt(lambda libvirt: _adopt(libvirt, config)))
    except OperationNotAllowed, VmBadPowerState:
        if config.has_vtpm:
            await _discard_tpm_copy(config, vtpms)
        raise
    if config.has_vtpm:
        await vtpms.run_in_thread(
            vtpms.on_guest_arrived, config.vm_uuid, config.incarnation, config.vtpm_storage
        )
    status: DomainStatus | None = await call(lambda link: link.domain_status(config.vm_uuid))
    if status is None:
        raise VmBadPowerState(
            config.vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED
        )
    return status


async def _discard_tpm_copy(config: DomainConfig, vtpms: LocalVtpms) -> None:
    try:
        await vtpms.run_in_thread(vtpms.discard_foreign_state, config.vm_uuid, config.vtpm_storage)
    except OSError as error:
        log.warning("vtpm.copy_left", vm=config.vm_uuid, why=str(error))


async def _store_tpm_state(call: Call, config: DomainConfig, vtpms: LocalVtpms) -> None:
    """Copy the TPM state of an adoptable domain to the VTPM store, unless it is already adopted."""
    found = await call(lambda link: link.on_libvirt(lambda x: _find_adoptable(x, config)))
    if found is None:
        return
    store = partial(vtpms.store_foreign_state, is_running=found.state is not DomainState.SHUTOFF)
    try:
        await vtpms.run_in_thread(store, config.vm_uuid, config.incarnation, config.vtpm_storage)
    except OSError as error:
        raise OperationNotAllowed(f"the domain's TPM state cannot be stored: {error}") from error


def _find_adoptable(connection: Any, config: DomainConfig) -> FoundDomain | None:
    """Return the domain after `_assert_adoptable`, or None if the commit point has been passed."""
    with _translate_errors(connection, config.vm_uuid):
        domain = connection.lookupByUUIDString(config.vm_uuid)
        # Check the persistent definition, which receives the metadata last.
        metadata = read_metadata(domain.XMLDesc(_INACTIVE_XML))
        if metadata is not None and metadata.incarnation == config.incarnation:
            return None
        found = describe_domain(_read_facts(domain))
    _assert_adoptable(found, config)
    return found


def _adopt(connection: Any, config: DomainConfig) -> None:
    found = _find_adoptable(connection, config)
    with _translate_errors(connection, config.vm_uuid):
        domain = connection.lookupByUUIDString(config.vm_uuid)
        if found is not None:
            nvram, name = nvram_file(domain.XMLDesc(0)), domain_name(config.vm_uuid)
            link_nvram(connection.getURI(), domain.name(), name, file=nvram)
            definition = domain.XMLDesc(_INACTIVE_XML | libvirt.VIR_DOMAIN_XML_SECURE)
            with_files = _with_files(domain, definition)
            if found.has_tpm or with_files != definition or not domain.isPersistent():
                connection.defineXML(with_persistent_tpm(with_files))
            disks = [disk for disk in config.disks if not disk.is_cdrom]
            for disk, pool_disk in zip(found.disks, disks, strict=True):
                _rename_disk(Path(disk.source), Path(pool_disk.source))
            _write_metadata(domain, replace(config, adopts=False))
        # From now on, the pool decides whether the VM starts after a power failure.
        domain.setAutostart(0)


def _assert_adoptable(found: FoundDomain, config: DomainConfig) -> None:
    """Raise OperationNotAllowed if the domain has obstacles or does not match `config`.

    The virtual hardware, the TPM, the MAC addresses, and each disk's device, directory and format are
    compared.
    """
    if found.obstacles:
        raise OperationNotAllowed("; ".join(found.obstacles))
    actual = [(disk.device, os.path.dirname(disk.source), disk.format) for disk in found.disks]
    expected = [
        (disk.device, os.path.realpath(os.path.dirname(disk.source)), disk.format)
        for disk in config.disks
        if not disk.is_cdrom
    ]
    macs = [nic.mac for nic in found.nics]
    is_same = found.hardware == config.platform.get(HARDWARE) and actual == expected
    if not is_same or found.has_tpm != config.has_vtpm or macs != [nic.mac for nic in config.nics]:
        raise OperationNotAllowed("the domain has changed since it was scanned; try again")


def _rename_disk(path: Path, new_path: Path) -> None:
    """Rename a disk file to the pool's name for it, and leave a symlink at the old path.

    The running domain still refers to the old path. Nothing is done if the file already has that
    name.

    Raises:
        OperationNotAllowed: `new_path` exists and is a different file.
    """
    if path == new_path or path.name == new_path.name:
        return
    if not new_path.exists():
        os.link(path, new_path)
    if not new_path.samefile(path):
        raise OperationNotAllowed(f"{new_path} already exists and is a different disk")
    temporary = new_path.with_name(f".{new_path.name}.link")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(new_path.name)
    temporary.replace(path)
    fsync_directory(new_path.parent)


def _write_metadata(domain: Any, config: DomainConfig) -> None:
    flags = libvirt.VIR_DOMAIN_AFFECT_CONFIG
    flags |= libvirt.VIR_DOMAIN_AFFECT_LIVE if domain.isActive() else 0
    kind = libvirt.VIR_DOMAIN_METADATA_ELEMENT
    domain.setMetadata(kind, metadata_of(config), METADATA_KEY, METADATA_NAMESPACE, flags)


def _read_facts(domain: Any) -> DomainFacts:
    live_xml = _with_files(domain, domain.XMLDesc(0))
    state, reason = domain.state()
    metadata = read_metadata(live_xml)
    files = {path: file for path in file_disks(live_xml) if (file := _disk_file(path))}
    return DomainFacts(
        live_xml=live_xml,
        inactive_xml=_with_files(domain, domain.XMLDesc(_INACTIVE_XML)),
        state=state_of(state, reason, is_leaving=False),
        incarnation=0 if metadata is None else metadata.incarnation,
        is_autostarted=bool(domain.isPersistent() and domain.autostart()),
        has_saved_memory=bool(domain.hasManagedSaveImage()),
        snapshots=domain.snapshotNum(),
        files=files,
    )


def _with_files(domain: Any, definition: str) -> str:
    """Return the definition of a halted domain with the files of its volumes.

    That of a running domain is unchanged. libvirt cannot change it, and snapshots and merges need the
    files in it.
    """

    def path_of(pool: str, name: str) -> str:
        with contextlib.suppress(libvirt.libvirtError):
            volume = domain.connect().storagePoolLookupByName(pool).storageVolLookupByName(name)
            return str(volume.path()) if volume.info()[0] == libvirt.VIR_STORAGE_VOL_FILE else ""
        return ""

    return definition if domain.isActive() else with_volumes_as_files(definition, path_of)


def _disk_file(path: str) -> DiskFile | None:
    """Return a disk file's real path, header and sizes, or None if it cannot be read."""
    with contextlib.suppress(OSError):
        real = os.path.realpath(path)
        with open(real, "rb") as file:
            status = os.fstat(file.fileno())
            return DiskFile(
                path=real,
                header=file.read(HEADER_BYTES),
                length=status.st_size,
                allocated=status.st_blocks * _STAT_BLOCK,
            )
    return None


@contextlib.contextmanager
def _translate_errors(connection: Any, vm_uuid: str = "") -> Iterator[None]:
    try:
        yield
    except libvirt.libvirtError as error:
        if not connection.isAlive():
            raise HypervisorUnavailable(str(error)) from error
        code, text = error.get_error_code(), error.get_error_message()
        raise translate_error(code, text, vm_uuid=vm_uuid, operation=Operation.START) from error
