"""Finds the host's UEFI firmware, and manages the guests' NVRAM files for libvirt.

Like libvirt, this module locates the firmware through QEMU's firmware descriptors. libvirt uses an
NVRAM file that already exists at its default path.

An NVRAM file is meaningful only after the guest has run on this host. A restored or migrated guest
receives its NVRAM with its memory, and until then the file is the firmware's template.
"""

import json
import os
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

import structlog

from host_agent.core.domains.xml import NAME_PREFIX
from host_agent.core.firmware.efi_variables import (
    export_variables,
    has_platform_key,
    nvram_image,
    read_image,
    with_certificates,
)
from host_agent.shell.qemu.microsoft_certificates import CertificateCache, CertificatesUnavailable
from shared.protocol.messages import UefiConfig
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, VmIncompatibleWithThisHost
from shared.xenapi.secure_boot import missing_certificates

log = structlog.get_logger()

# A file in a later directory overrides a file of the same name in an earlier one.
DESCRIPTOR_DIRECTORIES: Final = (Path("/usr/share/qemu/firmware"), Path("/etc/qemu/firmware"))
# Descriptors match machine types with patterns that accept any version.
_MACHINE: Final = "pc-q35-7.2"
_SECURE: Final = frozenset({"secure-boot", "enrolled-keys"})
_NVRAM_DIRECTORIES: Final = {
    "/system": Path("/var/lib/libvirt/qemu/nvram"),
    "/session": Path("~/.config/libvirt/qemu/nvram"),
}
_NVRAM_SUFFIX: Final = "_VARS.fd"
_certificates = CertificateCache()


def nvram_template(*, has_secure_boot: bool) -> Path | None:
    """Return the NVRAM template of the firmware with or without Secure Boot.

    The first suitable QEMU firmware descriptor, in name order, determines the path. The result is
    None if no descriptor is suitable, or if that template file is missing.
    """
    found = {
        path.name: path for directory in DESCRIPTOR_DIRECTORIES for path in directory.glob("*.json")
    }
    for name in sorted(found):
        try:
            descriptor = json.loads(found[name].read_bytes() or b"{}")
            if _is_suitable(descriptor, has_secure_boot=has_secure_boot):
                template = Path(descriptor["mapping"]["nvram-template"]["filename"])
                return template if template.is_file() else None
        except OSError, ValueError, KeyError, TypeError:
            continue  # Like libvirt, skip an unreadable descriptor.
    return None


def _is_suitable(descriptor: dict[str, Any], *, has_secure_boot: bool) -> bool:
    features = _SECURE.intersection(descriptor.get("features", ()))
    return (
        features == (_SECURE if has_secure_boot else frozenset())
        and "uefi" in descriptor.get("interface-types", ())
        and descriptor["mapping"].get("nvram-template", {}).get("format") == "raw"
        and any(
            target["architecture"] == "x86_64"
            and any(fnmatchcase(_MACHINE, pattern) for pattern in target["machines"])
            for target in descriptor["targets"]
        )
    )


def firmware_capabilities(uri: str) -> tuple[str, ...]:
    """Return the capabilities "uefi" and "secure-boot" whose firmware is installed.

    The result is () for a remote or non-QEMU driver.
    """
    if _nvram_directory(uri) is None:
        return ()
    has_plain = nvram_template(has_secure_boot=False) is not None
    has_secure = nvram_template(has_secure_boot=True) is not None
    return (*(("uefi",) if has_plain else ()), *(("secure-boot",) if has_secure else ()))


def write_nvram(
    uri: str, name: str, vm_uuid: str, uefi: UefiConfig, *, is_resume: bool = False
) -> None:
    """Write the VM's UEFI variables to the NVRAM file of the domain `name`, before its start.

    The file is built from the firmware's template, and replaces any existing file. For a boot, the
    certificates of 2023 are added if the VM has no Secure Boot keys yet, or is marked for an update.
    A resumed guest keeps the certificates in its memory image.

    Raises:
        VmIncompatibleWithThisHost: the host lacks the firmware, or the driver is remote or not
            QEMU.
        InvalidValue: the variables are not valid.
    """
    template = nvram_template(has_secure_boot=uefi.has_secure_boot)
    directory = _nvram_directory(uri)
    if template is None or directory is None:
        firmware = "UEFI firmware with Secure Boot" if uefi.has_secure_boot else "UEFI firmware"
        raise VmIncompatibleWithThisHost(vm_uuid, "", f"the host has no {firmware}: install ovmf")
    image = nvram_image(template.read_bytes(), uefi.variables)
    if not is_resume and (uefi.updates_certificates or not has_platform_key(uefi.variables)):
        image = _try_certificate_update(image, vm_uuid)
    directory.mkdir(parents=True, exist_ok=True)
    # Create a new file, because the old one may belong to QEMU's user and have a security label.
    path = _nvram_path(directory, name)
    path.unlink(missing_ok=True)
    path.touch(mode=0o600)
    path.write_bytes(image)


def _try_certificate_update(image: bytes, vm_uuid: str) -> bytes:
    """Return the image with the certificates of 2023, or unchanged if they cannot be added.

    A failure is only logged, because it must not prevent the start. The VM stays flagged.
    """
    if not missing_certificates(read_image(image)):
        return image
    try:
        return with_certificates(image, _certificates.get())
    except (CertificatesUnavailable, InvalidValue) as error:
        log.warning("firmware.certificate_update_failed", vm=vm_uuid, why=str(error))
        return image


def read_nvram(uri: str, name: str) -> str:
    """Return the UEFI variables of the domain `name`, which may be running.

    The result is "" if the domain has no NVRAM, or has not yet run on this host.
    """
    directory = _nvram_directory(uri)
    if directory is None:
        return ""
    try:
        image = _nvram_path(directory, name).read_bytes()
    except FileNotFoundError:
        return ""
    templates = (nvram_template(has_secure_boot=is_secure) for is_secure in (True, False))
    if any(template is not None and image == template.read_bytes() for template in templates):
        return ""
    return export_variables(image)


def nvram_versions(uri: str) -> dict[str, int]:
    """Return the time of the last change of each guest's NVRAM file, by its VM's UUID."""
    directory, versions = _nvram_directory(uri), {}
    for path in directory.glob(f"{NAME_PREFIX}*{_NVRAM_SUFFIX}") if directory else ():
        with suppress(FileNotFoundError):
            vm_uuid = path.name.removeprefix(NAME_PREFIX).removesuffix(_NVRAM_SUFFIX)
            versions[vm_uuid] = path.stat().st_mtime_ns
    return versions


def link_nvram(uri: str, name: str, pool_name: str, *, file: str) -> None:
    """Hard-link the NVRAM file of the adopted domain `name` under vmpool's `pool_name`.

    `file` is the path in the domain's definition, or "" if libvirt derives it from `name`. Nothing
    is done if the domain has no local NVRAM file, or if the new name already exists.

    Raises:
        OperationNotAllowed: the link cannot be created, for example to another file system.
    """
    if (directory := _nvram_directory(uri)) is None:
        return
    path = Path(file).resolve() if file else _nvram_path(directory, name)
    link = _nvram_path(directory, pool_name)
    try:
        if path.exists() and not link.exists():
            os.link(path, link)
    except OSError as error:
        raise OperationNotAllowed(
            f"the domain's UEFI variables in {path} cannot be linked: {error.strerror}. Shut it "
            f"down, move that file to {directory}, and change its path with virsh edit"
        ) from error


def remove_nvram(uri: str, name: str) -> None:
    """Remove the NVRAM of a domain that has migrated to another host."""
    if directory := _nvram_directory(uri):
        _nvram_path(directory, name).unlink(missing_ok=True)


def _nvram_directory(uri: str) -> Path | None:
    """Return libvirt's NVRAM directory, or None for a remote or non-QEMU driver."""
    parts = urlsplit(uri)
    if parts.scheme.partition("+")[0] != "qemu" or parts.netloc:
        return None
    if parts.path == "/embed":
        return Path(parse_qs(parts.query)["root"][0]) / "lib" / "qemu" / "nvram"
    directory = _NVRAM_DIRECTORIES.get(parts.path)
    return None if directory is None else directory.expanduser()


def _nvram_path(directory: Path, name: str) -> Path:
    return directory / f"{name}{_NVRAM_SUFFIX}"
