"""The description of a backup (backup.json): VM settings, devices and boot test result."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, ValidationError, convert, to_builtins

from shared.backup.restore_points import EXCLUDED_CHARACTERS_MAX, SEQUENCE_MAX, UNKNOWN_DEVICE
from shared.xenapi.enums import Quiescence
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.store.ownership import Owner
from vmpool.backup.transfer.snapshots import Snapshot, json_fields
from vmpool.client.api import api
from vmpool.client.lookup import backup_owner_id, pool_uuid
from vmpool.client.pool_client import NULL, PoolClient

DESCRIPTION: Final = "backup.json"
FORMAT: Final = 1
# Earlier builds wrote FORMAT, without checksums.
FORMAT_WITH_CHECKSUMS: Final = 2
DAY_S: Final = 86_400
# A key of `Backup.record`, and part of the backup format. Unlike a new member of `Backup`, the
# record is covered by the checksum and preserved by version 0.2.0.
EXCLUDED_KEY: Final = "excluded_disks"
# Further keys of `Backup.record`: the names of the VM's lost disks by device number, and the UUID of
# a pool whose ID as an owner differs from it.
LOST_KEY: Final = "lost_disks"
POOL_KEY: Final = "pool_uuid"
# Each listing parses a name several times, and `strptime` is slow.
_PARSED_NAMES_MAX: Final = 1_024
_NAME: Final = re.compile(r"\w[\w-]{0,99}", re.ASCII)


class Disk(Struct, frozen=True, kw_only=True):
    """A disk in a backup.

    Attributes:
        vdi: The UUID of the VM's disk.
        name: The disk's `name_label`.
        size: The virtual size in bytes.
        snapshot: The UUID of the snapshot VDI from which the data was read.
    """

    vdi: str
    name: str
    size: int
    snapshot: str

    @property
    def file(self) -> str:
        """The file name of the disk's qcow2 image."""
        return f"{self.vdi}.qcow2"


class ExcludedDisk(Struct, frozen=True, kw_only=True):
    """A disk whose data a backup omits: its name, its size in bytes, and its VBD's record."""

    name: str
    size: int
    vbd: dict[str, Any]


class PassedBootTest(Struct, frozen=True, kw_only=True):
    """A successful boot test: its time (`at`), and how the boot was detected (`sign`)."""

    at: datetime
    sign: str


class Backup(Struct, frozen=True, kw_only=True):
    """The description of a backup, as stored in backup.json.

    The records have the XenAPI fields of the build that wrote them, so they are not typed like the
    API's records. A VBD's `VDI` is a disk UUID, and a VIF's `network` is a key of `networks`.

    Attributes:
        vm: The VM's UUID.
        name: The VM's `name_label`.
        made: The creation time in UTC, which is also the name of the backup.
        record: The VM's record.
        sequence: A number that increases with each backup of the VM, regardless of the clock. It is
            0 in the backups of earlier builds.
        task: The UUID of the pool's task that created the backup, if any.
        utc_offset_s: The UTC offset of the schedule's time zone at the creation time. Retention
            uses it to determine the backup's day.
        pool: The ID of the pool that created the backup (ownership.py).
        schedule: The name of the schedule that created the backup, or None if none is recorded.
        generation: The number of the store's last takeover at the creation time (ownership.py).
        vtpm: The base64-encoded state of the VM's TPM, or None if the VM had no TPM.
        quiescence: Whether the guest's file systems were quiesced, or why not.
        proof: The last boot test that passed, if any. Use `passed_test` for the current result.
        failed: The time of the last failed boot test, unless a later test passed.
    """

    format: int = FORMAT
    vm: str
    name: str
    made: str
    record: dict[str, Any]
    sequence: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)] = 0
    task: str = ""
    utc_offset_s: Annotated[int, Meta(gt=-DAY_S, lt=DAY_S)] = 0
    pool: str = ""
    schedule: str | None = None
    generation: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)] = 0
    disks: tuple[Disk, ...] = ()
    vbds: tuple[dict[str, Any], ...] = ()
    vifs: tuple[dict[str, Any], ...] = ()
    networks: dict[str, dict[str, Any]] = {}
    vtpm: str | None = None
    quiescence: Quiescence = Quiescence.UNKNOWN
    proof: PassedBootTest | None = None
    failed: datetime | None = None

    def __post_init__(self) -> None:
        """Reject names that allow path traversal, because the store's files are untrusted."""
        for name in (self.vm, self.made, *(disk.vdi for disk in self.disks)):
            if not is_safe_name(name):
                raise ValueError(f"{name[:100]!r} is not a valid name for a VM, backup or disk")
        _parse_backup_name(self.made)
        self.excluded_disks()
        self.lost_disks()

    def excluded_disks(self) -> list[ExcludedDisk]:
        """Return the disks whose data the backup omits. Raise ValueError if they are invalid."""
        try:
            return convert(self.record.get(EXCLUDED_KEY, ()), list[ExcludedDisk])
        except ValidationError as error:
            raise ValueError(f"{EXCLUDED_KEY}: {error}") from None

    @property
    def excluded_names(self) -> str:
        """The names of the excluded disks for display, or "" if the backup has all disks."""
        return _join_names(disk.name for disk in self.excluded_disks())

    def lost_disks(self) -> dict[str, str]:
        """Return the names of the disks that the VM had lost, by device number.

        Raises:
            ValueError: They are invalid.
        """
        try:
            return convert(self.record.get(LOST_KEY, {}), dict[str, str])
        except ValidationError as error:
            raise ValueError(f"{LOST_KEY}: {error}") from None

    @property
    def lost_names(self) -> str:
        """The names of the lost disks for display, or "" if the VM had lost none."""
        return _join_names(self.lost_disks().values())

    @property
    def devices(self) -> list[str]:
        """The device numbers of the disks whose data the backup contains."""
        numbers = {str(vbd.get("VDI")): str(vbd.get("userdevice")) for vbd in self.vbds}
        return [numbers.get(disk.vdi, UNKNOWN_DEVICE) for disk in self.disks]

    @property
    def pool_uuid(self) -> str:
        """The UUID of the VM's pool."""
        return str(self.record.get(POOL_KEY, self.pool))

    @property
    def passed_test(self) -> PassedBootTest | None:
        """The latest boot test if it passed; None if it failed or the backup was never tested."""
        return None if self.failed else self.proof

    @property
    def writer(self) -> Owner:
        """The pool and the schedule that created the backup."""
        return Owner(self.pool, self.schedule)

    @property
    def has_checksums(self) -> bool:
        """Whether checksums were recorded when the backup was written."""
        return self.format >= FORMAT_WITH_CHECKSUMS

    @property
    def created_at(self) -> datetime:
        """The creation time of the backup."""
        return _parse_backup_name(self.made)


def _join_names(disks: Iterable[str]) -> str:
    names = ", ".join(name or "unnamed disk" for name in disks)
    is_long = len(names) > EXCLUDED_CHARACTERS_MAX
    return f"{names[: EXCLUDED_CHARACTERS_MAX - 1]}…" if is_long else names


def is_safe_name(text: str) -> bool:
    """Return whether a string is safe as the file name of a VM, a backup or an image.

    A safe name has 1 to 100 ASCII letters, digits, underscores and hyphens, and does not start with
    a hyphen.
    """
    return _NAME.fullmatch(text) is not None


def is_backup_name(text: str) -> bool:
    """Return whether a string is a timestamp in the format that names a backup."""
    try:
        return f"{_parse_backup_name(text):{RESTORE_POINT_FORMAT}}" == text
    except ValueError:
        return False


@lru_cache(maxsize=_PARSED_NAMES_MAX)
def _parse_backup_name(made: str) -> datetime:
    return datetime.strptime(made, RESTORE_POINT_FORMAT).replace(tzinfo=UTC)


def describe_backup(
    client: PoolClient, snapshot: Snapshot, backup_name: str, sequence: int
) -> Backup:
    """Return the description (backup.json) for a new backup of a snapshot.

    `backup_name` is the backup's creation time, and `sequence` its number among the VM's backups.
    CD drives are recorded as empty.
    """
    disks, vbds = [], []
    for disk in snapshot.disks:
        vdi = api(client).VDI.get_uuid(disk.vdi["snapshot_of"])
        disks.append(Disk(vdi=vdi, name=disk.vdi["name_label"], size=disk.size, snapshot=disk.uuid))
        vbds.append({**disk.vbd, "VDI": vdi})
    vbds += [{**vbd, "VDI": NULL, "empty": True} for vbd in snapshot.drives]
    excluded = [
        ExcludedDisk(name=x.vdi["name_label"], size=x.size, vbd=json_fields({**x.vbd, "VDI": NULL}))
        for x in snapshot.excluded
    ]
    owner, uuid = backup_owner_id(client), pool_uuid(client)
    origin = {} if owner == uuid else {POOL_KEY: uuid}
    return Backup(
        format=FORMAT_WITH_CHECKSUMS,
        vm=snapshot.vm["uuid"],
        name=snapshot.vm["name_label"],
        made=backup_name,
        sequence=sequence,
        record=json_fields(snapshot.vm) | record_of_excluded(excluded) | origin,
        pool=owner,
        disks=tuple(disks),
        vbds=tuple(map(json_fields, vbds)),
        vifs=tuple(map(json_fields, snapshot.vifs)),
        networks={ref: json_fields(network) for ref, network in snapshot.networks.items()},
        vtpm=snapshot.vtpm,
        quiescence=snapshot.quiescence,
    )


def record_of_excluded(disks: list[ExcludedDisk]) -> dict[str, Any]:
    """Return the member of `Backup.record` that lists these disks; empty if there are none."""
    return {EXCLUDED_KEY: to_builtins(disks)} if disks else {}


def select_untested(backups: Iterable[Backup]) -> list[Backup]:
    """Return each VM's latest backup, unless that backup passed its latest boot test.

    `backups` must list each VM's oldest backup first. The result starts with the VMs that were
    never tested, followed by the VMs whose last test was longest ago.
    """
    last: dict[str, Backup] = {}
    tested_at: dict[str, datetime] = {}
    for backup in backups:
        last[backup.vm] = backup
        test_time = backup.passed_test.at if backup.passed_test else backup.failed
        if test_time is not None:
            tested_at[backup.vm] = max(test_time, tested_at.get(backup.vm, test_time))
    untested = [backup for backup in last.values() if backup.passed_test is None]
    never = datetime.min.replace(tzinfo=UTC)
    return sorted(untested, key=lambda backup: tested_at.get(backup.vm, never))
