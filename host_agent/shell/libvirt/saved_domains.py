"""Saves and restores domains as libvirt memory images, which also contain the domain XML.

The conventions of actions.py apply. libvirt rejects incomplete images.
"""

from pathlib import Path
from typing import Any, Final

from host_agent.core.domains.device_limits import with_limits
from host_agent.core.domains.graphics import with_graphics_sockets
from host_agent.core.domains.migration_xml import with_console, xml_for_resume
from host_agent.core.domains.xml import DomainEmulation, console_path, read_metadata, vnc_path
from host_agent.core.incoming_migration.calls import NotAllowed
from host_agent.core.incoming_migration.definitions import validate_definition
from host_agent.shell.libvirt.merge_jobs import abort_merges
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.ports.hypervisor import Image
from host_agent.shell.qemu.pid_files import embedded_root
from shared.images.chains import open_image
from shared.protocol.messages import ResumeDomain
from shared.xenapi.errors import UnsafeImage

_PAUSED: Final = 4
# virDomainCoreDumpFormat and virDomainCoreDumpFlags
_ELF: Final = 0
_MEMORY_ONLY: Final = 16


def image_path(image: Image, settings: LibvirtSettings) -> Path:
    """Return the path of a memory image. A `Path` is returned unchanged.

    A string is a name, and refers to the file `<name>.save` in the host's suspend directory. Any
    directory part of the name is dropped.
    """
    if isinstance(image, Path):
        return image
    # Use only the last component of the name, which comes from the master, so that the path cannot
    # leave the directory.
    return Path(settings.suspend_directory) / f"{Path(image).name}.save"


def save(domain: Any, path: Path) -> None:
    """Save the domain to a memory image, which stops it. Running merges are aborted first."""
    abort_merges(domain)
    domain.saveFlags(str(path), None, 0)


def dump(domain: Any, path: Path) -> None:
    """Write the domain's memory, without device state, to an ELF core file. Merges are aborted."""
    abort_merges(domain)
    domain.coreDumpWithFormat(str(path), _ELF, _MEMORY_ONLY)


def image_xml(connection: Any, path: Path) -> str:
    """Return the domain XML that is stored in a memory image."""
    return str(connection.saveImageGetXMLDesc(str(path), 0))


def xml_for_restore(
    connection: Any,
    path: Path,
    *,
    incarnation: int,
    wanted: ResumeDomain,
    emulation: DomainEmulation,
) -> str:
    """Return the domain XML with which the memory image `path` is restored as `incarnation`.

    The XML is read from the image, and gets this host's VNC socket and console log. `wanted`
    supplies the guest's current disks and rate limits, and the permit against which the XML is
    validated. Validation is skipped without a permit, and for embedded and non-QEMU drivers.

    Raises:
        UnsafeImage: the XML refers to a host resource that does not belong to the guest.
    """
    xml = xml_for_resume(image_xml(connection, path), incarnation, wanted.disks)
    xml = with_limits(xml, wanted.limits)
    metadata = read_metadata(xml)
    assert metadata is not None, "only vmpool's domains are restored"
    xml = with_graphics_sockets(xml, vnc_path(metadata.vm_uuid, emulation))
    if emulation.driver == "qemu":
        xml = with_console(xml, console_path(metadata.vm_uuid, emulation))
    uri = connection.getURI()
    # Embedded drivers are exempt, because all such hosts run on one machine.
    if wanted.own is not None and uri.startswith("qemu") and not embedded_root(uri):
        try:
            validate_definition(xml, wanted.own, console_path(wanted.own.vm_uuid, emulation))
        except NotAllowed as error:
            raise UnsafeImage(path.name, str(error)) from error
    return xml


def is_image_of(connection: Any, path: Path, vm_uuid: str) -> bool:
    """Return whether the file exists and is a complete memory image of this VM.

    Raises:
        UnsafeImage: the file is a link.
        libvirt.libvirtError: libvirt cannot read the file, for example because it is incomplete.
    """
    if not path.exists():
        return False
    open_image(path).close()
    metadata = read_metadata(image_xml(connection, path))
    return metadata is not None and metadata.vm_uuid == vm_uuid


def restore(connection: Any, path: Path, xml: str) -> None:
    """Restore a paused domain from the memory image `path`, with `xml` as its definition."""
    connection.restoreFlags(str(path), xml, _PAUSED)
