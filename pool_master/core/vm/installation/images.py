"""The image catalog, and the templates that the pool has downloaded from it.

A catalog name resolves to the template whose `catalog_image` has that name. No API method sets this
field, and no clone or import inherits it. A user therefore cannot substitute another template.

See docs/design/guests.md#cloud-init-and-images.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import PurePosixPath
from typing import Annotated, Final, Literal
from urllib.parse import unquote, urljoin, urlsplit

import msgspec

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.cloud_init import USER_NAME
from pool_master.core.rules.storage.disks import disks_of, hosts_with_access, vdi_in
from pool_master.core.schema.datamodel import STRING, map_of, ref_to, set_of, shell_call
from pool_master.core.schema.default_records import with_crash_restart
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.installation.request import InstallVm
from shared.limits.names import is_url
from shared.schedules.time_zones import format_time
from shared.settings.definitions import LOGIN_USER
from shared.xenapi.enums import Role
from shared.xenapi.installation import UPLOAD
from shared.xenapi.refs import NULL_SR, NULL_VM, SrRef, VmRef
from shared.xenapi.virtual_hardware import CPU_LEVEL

DOWNLOAD_IMAGE: Final = "VM.download_image"
IMAGES_MAX: Final = 200
MEMORY_BYTES: Final = 2 << 30
# Cloud images have hardly any free space. They grow their file system at the first boot.
DISK_BYTES_MIN: Final = 10 << 30
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_TEMPLATES: Final = Index[Vm]("vms", lambda vm: vm.catalog_image)


@call(shell_call, name="get_images", role=Role.READ_ONLY, returns=set_of(map_of(STRING, STRING)))
@dataclass(frozen=True, slots=True, kw_only=True)
class GetImages:
    """vmpool extension: return the entries of the image catalog. Nothing is downloaded.

    Each entry has the keys name, description, user and template. `template` is the reference of the
    downloaded image, or empty if the pool has no usable one. An image is usable if a live host can
    access it. See docs/how-to/cloud-images.md.
    """


@call(
    shell_call,
    name="download_image",
    role=Role.VM_ADMIN,
    returns=ref_to("VM"),
    errors=(
        "DEFAULT_SR_NOT_FOUND",
        "IMPORT_ERROR",
        "INSTALLATION_INTERRUPTED",
        "SR_FULL",
        "VALUE_NOT_SUPPORTED",
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadImage:
    """vmpool extension: return the template of a catalog image, and download it if necessary.

    A null `SR` means the default SR. With `refresh`, the image is downloaded again if its publisher
    lists another checksum. `refresh` requires a role for the whole pool. The previous template is
    then renamed, and loses its mark. Concurrent calls for one image share the download, and report
    its progress. An unknown name is VALUE_NOT_SUPPORTED. A failed download or a wrong checksum is
    IMPORT_ERROR. Failures and leader changes are handled as in VM.install.

    The template's `catalog_image` is the image's name, and `catalog_checksum` is its verified
    SHA-256 or SHA-512 digest. Only the pool sets these fields, and it clears them when the template
    becomes a VM. Users with scoped roles can read and clone a template with `catalog_image`.
    """

    name: str
    SR: SrRef = NULL_SR
    refresh: bool = False


class CatalogEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One image of the catalog. `checksum_file` is a URL, which may be relative to `url`."""

    url: str
    checksum_file: str
    user: Annotated[str, msgspec.Meta(pattern=rf"\A{USER_NAME.pattern}\Z")]
    description: Annotated[str, msgspec.Meta(max_length=200)] = ""
    firmware: Literal["bios", "uefi"] = "bios"
    cpu_level: Literal["", "x86-64-v2", "x86-64-v3"] = ""

    @property
    def checksum_url(self) -> str:
        """The absolute URL of the checksum file."""
        return urljoin(self.url, self.checksum_file)

    @property
    def file_name(self) -> str:
        """The name under which the checksum file lists the image."""
        return unquote(PurePosixPath(urlsplit(self.url).path).name)


def parse_catalog(tables: Mapping[str, object]) -> dict[str, CatalogEntry]:
    """Return the entries in a catalog file's tables, or raise ValueError with the reason."""
    entries = {}
    if len(tables) > IMAGES_MAX:
        raise ValueError(f"it has more than {IMAGES_MAX} images")
    for name, table in tables.items():
        if not _NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a name of lower-case letters, digits and . _ -")
        try:
            entry = entries[name] = msgspec.convert(table, CatalogEntry)
        except msgspec.ValidationError as error:
            raise ValueError(f"[{name}]: {error}") from None
        if not (is_url(entry.url) and is_url(entry.checksum_url)):
            raise ValueError(f"[{name}]: url and checksum_file must be HTTP or HTTPS URLs")
    return entries


def usable_template(pool: Pool, name: str) -> Vm | None:
    """Return the template of a catalog image, if a live host can access its disks."""
    for vm in _TEMPLATES.find(pool, name):
        disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
        is_complete = disks and not any(disk.missing for disk in disks)
        if is_complete and hosts_with_access(pool, [disk.config.SR for disk in disks]):
            return vm
    return None


def list_images(pool: Pool, catalog: Mapping[str, CatalogEntry]) -> list[dict[str, str]]:
    """Return the result of VM.get_images."""
    return [
        {
            "name": name,
            "description": entry.description,
            "user": entry.user,
            "template": vm.ref if (vm := usable_template(pool, name)) else "",
        }
        for name, entry in catalog.items()
    ]


def template_request(
    request: DownloadImage, entry: CatalogEntry, image_bytes: int = 0
) -> InstallVm:
    """Return the installation of the template for an image with this virtual size."""
    record = {
        "name_label": request.name,
        "name_description": entry.description,
        "is_a_template": True,
        "memory_static_max": MEMORY_BYTES,
        "HVM_boot_policy": "BIOS order",
        "HVM_boot_params": {"order": "c", "firmware": entry.firmware},
        "platform": {CPU_LEVEL: entry.cpu_level} if entry.cpu_level else {},
        "other_config": {LOGIN_USER.key: entry.user},
    }
    size = max(image_bytes, DISK_BYTES_MIN)
    return InstallVm(
        template=NULL_VM,
        record=with_crash_restart(record),
        disks=({"source": UPLOAD, "virtual_size": str(size), "type": "system"},),
        options={"SR": request.SR},
    )


def mark_template(
    pool: Pool, vm: VmRef, *, name: str, checksum: str, now: datetime
) -> list[ev.Event]:
    """Return the events that make `vm` the only template of a catalog image.

    The previous template is renamed, and remains as an ordinary template.
    """
    changes = [(vm, "catalog_image", name), (vm, "catalog_checksum", checksum)]
    for old in _TEMPLATES.find(pool, name):
        changes.append((old.ref, "catalog_image", ""))
        if old.config.name_label == name:
            changes.append((old.ref, "name_label", f"{name} (replaced {format_time(now)})"))
    return [ev.FieldSet(object_class="VM", ref=x, field=key, value=to) for x, key, to in changes]
