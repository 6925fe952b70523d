"""Makes the machine's multipathd combine the paths to a LUN, without changing other devices.

Each LUN gets a configuration file of its own, which applies only to its SCSI id. A LUN with one
path gets a multipath device too, so that the limit on queueing applies to it.

The exception is `recheck_wwid`, which multipathd accepts only for a whole model of array. It makes
multipathd check that a path which returns from a failure still leads to the same LUN.
"""

import re
from pathlib import Path
from typing import Final

from host_agent.shell.luns.devices import (
    Disk,
    MultipathDevice,
    disks_of,
    multipath_device,
    read_attribute,
)
from host_agent.shell.luns.iscsi import INTERFACE
from host_agent.shell.luns.programs import UDEV_TIMEOUT_S, failure_reason, poll, run, run_checked
from shared.process.files import write_atomically
from shared.storage.luns import SHARED_GROUP_PREFIX, LunError, LunFault

_CONFIGURATION: Final = Path("/etc/multipath/conf.d")
_KNOWN_IDS: Final = Path("/etc/multipath/wwids")
# Marks the file of a LUN that the machine did not use with multipath before.
# Key of stored data: do not reword.
_ADDED: Final = "# vmpool-added-wwid"
_ADDED_REMARK: Final = f"{_ADDED}: vmpool has added this LUN to the wwids file, and will remove it."
# Without a path, I/O is queued for this many path checks, which are 5 s apart by default. Then it
# fails, and QEMU pauses the guest. With unlimited queueing, a guest could not be paused or killed.
_NO_PATH_RETRY: Final = 4
_SETTINGS: Final = """\
# Written by vmpool for an SR, and removed when the SR is detached from this host.
{remark}
blacklist_exceptions {{
    wwid "^{pattern}$"
}}
multipaths {{
    multipath {{
        wwid "{scsi_id}"
        no_path_retry {retries}
        skip_kpartx yes
    }}
}}
devices {{
    device {{
        vendor "^{vendor}"
        product "^{product}"
        recheck_wwid yes
    }}
}}
"""
_RULES_FILE: Final = Path("/run/udev/rules.d/62-vmpool-luns.rules")
_SESSION_TEST: Final = Path("/run/udev/vmpool-is-own-session")
# The rules of LVM, md and btrfs activate a device by its ID_FS_TYPE, and run after these.
_RULES: Final = f"""\
# Written by vmpool. The machine must not activate what it finds in guests' disks, or on the other
# LUNs of a target to which vmpool has logged in.
SUBSYSTEM!="block", GOTO="vmpool_end"
# Examining a volume after each write would keep it open, and so delay its deactivation.
ENV{{DM_VG_NAME}}=="{SHARED_GROUP_PREFIX}????????-*", OPTIONS:="nowatch"
ENV{{ID_FS_TYPE}}!="?*", GOTO="vmpool_end"
ENV{{DM_LV_NAME}}=="????????-????-????-????-????????????*.raw", GOTO="vmpool_hide"
ENV{{DM_VG_NAME}}=="{SHARED_GROUP_PREFIX}????????-*", GOTO="vmpool_hide"
KERNEL=="sd*|dm-*", PROGRAM="/bin/sh {_SESSION_TEST} %S%p", GOTO="vmpool_hide"
GOTO="vmpool_end"
LABEL="vmpool_hide"
ENV{{ID_FS_TYPE}}="", ENV{{ID_FS_USAGE}}=""
LABEL="vmpool_end"
"""
_SESSION_SCRIPT: Final = f"""\
# Written by vmpool. Succeeds if the block device $1 is on one of vmpool's iSCSI sessions.
for path in $(readlink -e "$1" "$1"/slaves/* "$1"/slaves/*/slaves/*); do
    session=${{path#*/session}}
    grep -qsx {INTERFACE} "/sys/class/iscsi_session/session${{session%%/*}}/ifacename" && exit 0
done
exit 1
"""


async def prevent_activation() -> None:
    """Install the udev rules that keep the machine from activating foreign volumes and arrays."""
    if read_attribute(_RULES_FILE) != _RULES.strip():
        _RULES_FILE.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(_SESSION_TEST, _SESSION_SCRIPT.encode())
        write_atomically(_RULES_FILE, _RULES.encode())
        await run("udevadm", "control", "--reload")


async def create_device(scsi_id: str) -> MultipathDevice:
    """Configure multipath for a LUN whose disks exist, and return its device.

    Raises:
        LunError: multipathd is not running, or has not created the device.
    """
    file = _file_of(scsi_id)
    is_added = _ADDED in read_attribute(file) or f"/{scsi_id}/" not in read_attribute(_KNOWN_IDS)
    settings = _SETTINGS.format(
        remark=_ADDED_REMARK if is_added else "",
        pattern=re.sub(r"[.+]", r"[\g<0>]", scsi_id),
        scsi_id=scsi_id,
        retries=_NO_PATH_RETRY,
        vendor=_attribute_pattern(scsi_id, "vendor"),
        product=_attribute_pattern(scsi_id, "model"),
    )
    _CONFIGURATION.mkdir(parents=True, exist_ok=True)
    write_atomically(file, settings.encode())
    running = [disk for disk in disks_of(scsi_id) if disk.is_running]
    await run("multipath", "-a", running[0].device if running else scsi_id)
    await _multipathd("reconfigure")

    def is_complete() -> bool:
        device = multipath_device(scsi_id)
        if device is None or not Path(device.device).exists():
            return False
        return all(disk.name in device.disk_names for disk in running)

    await poll(is_complete, UDEV_TIMEOUT_S)
    if (device := multipath_device(scsi_id)) is None:
        reason = (
            f"multipathd has created no device for the LUN {scsi_id}; check that the blacklist in "
            "/etc/multipath.conf does not match its disks"
        )
        raise LunError(LunFault.MULTIPATH, reason)
    return device


def is_configured(scsi_id: str) -> bool:
    """Return whether `create_device` has configured the LUN, possibly before the last boot."""
    return _file_of(scsi_id).exists()


async def remove_device(scsi_id: str) -> None:
    """Undo `create_device`. A device that the machine's own configuration asks for stays.

    Raises:
        LunError: The device is open.
    """
    file = _file_of(scsi_id)
    if not file.exists():
        return
    if _ADDED in read_attribute(file):
        if not await flush(scsi_id):
            reason = f"The multipath device of the LUN {scsi_id} is still open; try again later"
            raise LunError(LunFault.IN_USE, reason)
        await run("multipath", "-w", scsi_id)
    file.unlink()
    await run("multipathd", "reconfigure")


async def flush(scsi_id: str) -> bool:
    """Remove a LUN's multipath device unless it is open, and return whether it is gone."""
    if device := multipath_device(scsi_id):
        await run("multipath", "-R", "3", "-f", device.name)
    return multipath_device(scsi_id) is None


async def active_paths(device: MultipathDevice) -> set[str]:
    """Return the numbers (MAJOR:MINOR) of the disks to which the kernel currently sends I/O."""
    status = await run_checked("dmsetup", "status", "--noflush", device.name)
    return set(re.findall(r"(\d+:\d+) A ", status))


async def resize(device: MultipathDevice) -> None:
    """Grow a multipath device to the size of its disks."""
    await _multipathd("resize", "map", device.name)


async def set_path_enabled(disk: Disk, *, is_enabled: bool) -> None:
    """Make the multipath device use a path again, or keep it from using the path until then."""
    await _multipathd("reinstate" if is_enabled else "fail", "path", disk.name)


async def _multipathd(*command: str) -> None:
    result = await run("multipathd", *command)
    if result.returncode or result.stdout.strip() != "ok":
        reason = (
            f"multipathd {' '.join(command)} has failed ({failure_reason(result)}); check that "
            "multipathd.service is running"
        )
        raise LunError(LunFault.MULTIPATH_DAEMON, reason)


def _attribute_pattern(scsi_id: str, name: str) -> str:
    """Return a regular expression for a LUN's SCSI attribute that is safe in a quoted string."""
    values = (read_attribute(disk.attribute(name)) for disk in disks_of(scsi_id))
    return re.sub(r"[^A-Za-z0-9_-]", ".", next(values, ""))


def _file_of(scsi_id: str) -> Path:
    return _CONFIGURATION / f"vmpool-{scsi_id}.conf"
