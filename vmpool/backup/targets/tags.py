"""The tags of the restic snapshots in an S3 target, which are part of the backup format."""

import re
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, unquote

from msgspec import Struct

from shared.backup.restore_points import EXCLUDED_CHARACTERS_MAX, SEQUENCE_MAX, UNKNOWN_DEVICE
from shared.xenapi.enums import Quiescence
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.store.description import (
    DAY_S,
    FORMAT,
    LOST_KEY,
    Backup,
    Disk,
    ExcludedDisk,
    PassedBootTest,
    record_of_excluded,
)
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets.image_chains import ImageRef, decode_ref

# The host name in all restic snapshots. It is constant, because any master may write them.
HOST: Final = "vmpool"
# The tag of an annotation that records a boot test. The value of this tag, and of the three below,
# is the VM's UUID.
BOOT_TESTED: Final = "tried"
# The tag of an annotation that pins or unpins a backup. The highest `number` applies.
PIN: Final = "pin"
# The tag of an annotation that records or clears a backup's damage. The highest `number` applies.
DAMAGED: Final = "damaged"
# The tag of an annotation that records that all data of a backup was read and found intact.
VERIFIED: Final = "verified"
# The tag of an image's snapshot. Its value is the VM's UUID.
IMAGE: Final = "image"
# The tag with an image's key, in its snapshot and in the annotations that concern the image.
KEY: Final = "key"
# A backup has a tag with this prefix and the UUID of each disk, which refers to the top image.
DISK_PREFIX: Final = "disk-"
# The tag of a snapshot that records a takeover. Its value is the takeover's number.
TAKEOVER: Final = "takeover"
# The tag of a backup that omits disks. Its value lists their names.
EXCLUDED: Final = "excluded"
# The tag with the comma-separated device numbers of a backup's disks.
DEVICES: Final = "devices"
QUIESCENCE: Final = "quiescence"
# A backup has a tag with this prefix and the device number of each lost disk, which has its name.
LOST_PREFIX: Final = "lost-"
# The tag of an annotation that records whether the VM was deleted after a backup. Its value is the
# VM's UUID, and the highest `number` applies.
VM_DELETED: Final = "vm-deleted"
# The tag of an annotation that fixes the name under which a backup is listed (namesakes.py). Its
# value is the VM's UUID.
ALIAS: Final = "alias"
# The tag of a snapshot in the shared repository which says that a VM has its own (vm_catalog.py).
# Its value is the VM's UUID.
MOVED: Final = "moved"
OWNER_TAGS: Final = ("vm", IMAGE, BOOT_TESTED, PIN, DAMAGED, VERIFIED, VM_DELETED, ALIAS)


class ResticSnapshot(Struct, frozen=True):
    """An entry in the output of `restic snapshots`."""

    id: str
    tags: tuple[str, ...] | None = None
    tree: str = ""

    @property
    def tag_values(self) -> dict[str, str]:
        """The KEY=VALUE tags as a dictionary, with the values unescaped."""
        pairs = (tag.partition("=") for tag in self.tags or ())
        return {key: unquote(value) for key, _, value in pairs}

    @property
    def top_images(self) -> dict[str, ImageRef] | None:
        """The top image of each disk of a backup, by the disk's UUID; None if a tag is invalid."""
        tags = ((key, x) for key, x in self.tag_values.items() if key.startswith(DISK_PREFIX))
        try:
            return {key.removeprefix(DISK_PREFIX): decode_ref(value) for key, value in tags}
        except ValueError:
            return None


def encode_tags(values: dict[str, str]) -> tuple[str, ...]:
    """Return KEY=VALUE tags. The values are escaped, because commas separate tags."""
    return tuple(f"{key}={quote(value, safe=' :')}" for key, value in values.items())


def encode_owner(owner: Owner) -> dict[str, str]:
    """Return the tag values that name the writer of a backup or image, or a takeover's owner."""
    return {"pool": owner.pool} | ({} if owner.schedule is None else {"schedule": owner.schedule})


def decode_owner(tags: dict[str, str]) -> Owner | None:
    """Return the owner in a snapshot's tags, or None if version 0.2.0 has written the snapshot."""
    return Owner(tags["pool"], tags.get("schedule")) if "pool" in tags else None


def numeric_tag(tags: dict[str, str], key: str, number_max: int = SEQUENCE_MAX) -> int:
    """Return a tag's integer value, capped at `number_max`, or 0 if it is missing or invalid."""
    value = tags.get(key, "")
    return min(int(value), number_max) if re.fullmatch(r"[0-9]{1,19}", value) else 0


def _utc_offset_s(tags: dict[str, str]) -> int:
    """Return the UTC offset in a snapshot's tags, or 0 if the tag is missing or invalid."""
    value = tags.get("offset", "")
    return int(value) if re.fullmatch(r"-?[0-9]{1,5}", value) and abs(int(value)) < DAY_S else 0


def snapshot_options(tags: tuple[str, ...]) -> list[str]:
    """Return the options of `restic backup` that set the host name and these tags."""
    # --force skips the search for a parent, which reads all snapshots.
    return ["--force", "--host", HOST, *(word for tag in tags for word in ("--tag", tag))]


def disk_tags(backup: Backup) -> dict[str, str]:
    """Return the tag values that say which disks a backup contains, which it lacks, and their state."""
    lost = backup.lost_disks().items()
    values = {f"{LOST_PREFIX}{device}": name[:EXCLUDED_CHARACTERS_MAX] for device, name in lost}
    values |= {EXCLUDED: backup.excluded_names} if backup.excluded_names else {}
    return values | {DEVICES: ",".join(backup.devices), QUIESCENCE: backup.quiescence}


def _devices(tags: dict[str, str]) -> list[str]:
    """Return the device number of each disk of a backup. Version 0.3.0 has recorded none."""
    if DEVICES in tags:
        return [*filter(None, tags[DEVICES].split(","))]
    count = sum(key.startswith(DISK_PREFIX) for key in tags)
    return [UNKNOWN_DEVICE] * (count or bool(int(tags["size"])))


def backup_from_tags(
    snapshot: ResticSnapshot, made: str, boot_tests: list[dict[str, str]]
) -> Backup:
    """Return a partial description of the backup `made` from its tags and those of its boot tests.

    The description has the result of the latest test, no settings, and placeholder disks, of which
    the first has the total size. One more placeholder has the names of all excluded disks.

    Raises:
        KeyError, ValueError: A tag is missing or invalid.
    """
    if snapshot.top_images is None:
        raise ValueError("the reference to an image is invalid")
    tags = snapshot.tag_values
    times = [
        {
            key: datetime.strptime(boot_test[key], RESTORE_POINT_FORMAT).replace(tzinfo=UTC)
            for key in ("booted", "failed")
            if key in boot_test
        }
        for boot_test in boot_tests
    ]
    last = max(times, key=lambda each: max(each.values()), default={})
    excluded = [ExcludedDisk(name=tags[EXCLUDED], size=0, vbd={})] if EXCLUDED in tags else []
    lost = {k.removeprefix(LOST_PREFIX): x for k, x in tags.items() if k.startswith(LOST_PREFIX)}
    devices, size = {f"disk-{i}": x for i, x in enumerate(_devices(tags))}, int(tags["size"])
    return Backup(
        vm=tags["vm"],
        name=tags["name"],
        made=made,
        sequence=numeric_tag(tags, "sequence"),
        task=tags.get("task", ""),
        utc_offset_s=_utc_offset_s(tags),
        pool=tags.get("pool", ""),
        schedule=tags.get("schedule"),
        generation=numeric_tag(tags, "generation"),
        quiescence=next((x for x in Quiescence if x == tags.get(QUIESCENCE)), Quiescence.UNKNOWN),
        format=numeric_tag(tags, "format") or FORMAT,
        record=record_of_excluded(excluded) | ({LOST_KEY: lost} if lost else {}),
        disks=tuple(
            Disk(vdi=vdi, name="", size=0 if index else size, snapshot="")
            for index, vdi in enumerate(devices)
        ),
        vbds=tuple({"VDI": vdi, "userdevice": device} for vdi, device in devices.items()),
        proof=PassedBootTest(at=last["booted"], sign="") if "booted" in last else None,
        failed=last.get("failed"),
    )
