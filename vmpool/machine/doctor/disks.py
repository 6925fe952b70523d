"""`vmpool doctor`: checks this machine's physical disks and software RAID arrays."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from host_agent.shell.disks.smart import Health, read_health
from vmpool.machine.doctor.findings import Finding

BLOCK_DEVICES: Final = Path("/sys/block")
SECTOR_BYTES: Final = 512
# The states of a working SCSI or NVMe disk. Other disks report no state.
_HEALTHY_STATES: Final = {"", "running", "live"}
# The states of a SCSI disk whose iSCSI or Fibre Channel connection has failed.
_PATH_FAILURES: Final = {"blocked", "transport-offline"}


def check_disks(directory: Path = BLOCK_DEVICES) -> Iterator[Finding]:
    """Report each disk's size, model and SMART health, and any failed disk or degraded RAID array.

    Virtual devices, optical drives and drives without a medium are skipped. `directory` is
    /sys/block.
    """
    for device in sorted(directory.glob("*")):
        if (device / "md").is_dir():
            yield from _check_raid(device)
        # Only physical disks have a `device` directory. A drive without a medium has size 0.
        size = int(_read(device / "size") or 0) * SECTOR_BYTES
        if not (device / "device").is_dir() or not size or device.name.startswith("sr"):
            continue
        state = _read(device / "device/state")
        if state in _PATH_FAILURES:
            advice = "check the path's cable, switch and SAN controller"
            yield Finding("error", f"the path {device.name} to a SAN is {state}", advice)
            continue
        if state not in _HEALTHY_STATES:
            advice = (
                "check `journalctl -k` for the cause, and replace the disk if it does not recover"
            )
            yield Finding("error", f"the disk {device.name} is {state}", advice)
            continue
        kind = "hard disk" if _read(device / "queue/rotational") == "1" else "SSD"
        details = (f"{size >> 30} GiB", _read(device / "device/model"), kind)
        text, (health, reason) = (
            f"disk {device.name}: {', '.join(filter(None, details))}",
            read_health(device),
        )
        text += f". It {health.value}{reason and f': {reason}'}"
        if health in {Health.GOOD, Health.UNKNOWN}:
            yield Finding("ok", text)
        else:
            yield Finding("error", text, "see docs/how-to/runbook/host-degraded.md#replace-a-disk")


def _check_raid(device: Path) -> Iterator[Finding]:
    missing = int(_read(device / "md/degraded") or 0)
    if missing:
        text = (
            f"the RAID array {device.name} is missing {missing} of "
            f"{_read(device / 'md/raid_disks')} disks"
        )
        advice = (
            "find the failed disk with `cat /proc/mdstat`, replace it, and add the new one "
            "with `mdadm --add`"
        )
        yield Finding("error", text, advice)


def _read(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:
        return ""
