"""Lists the backups in a store, in which any file may be damaged or replaced.

Besides its description and images, the directory of a backup contains marker files. Only their
names matter, so they remain valid if the description is damaged:

    sequence-N    the backup's position among the backups of its VM
    pinned        the backup is protected from deletion
    vm-deleted    the VM was deleted after this backup
    deleted.json  the former description of a backup whose deletion has begun

The store's own directory has a marker file for each takeover (ownership.py):

    takeover.N.POOL_ID[.schedule-NAME]
"""

import os
import re
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from pathlib import Path
from typing import Final

import msgspec

from shared.backup.restore_points import SEQUENCE_MAX
from shared.limits.names import is_uuid
from shared.storage.system_entries import is_system_entry
from vmpool.backup.store.checksums import READ_ERRORS, DamagedFile, verify_description
from vmpool.backup.store.description import DESCRIPTION, Backup, is_backup_name, is_safe_name
from vmpool.backup.store.file_io import read_file
from vmpool.backup.store.listing import Item, Listing, Problem, build_listing
from vmpool.backup.store.ownership import Owner, Takeover, current_owner, last_takeover
from vmpool.client.errors import wrap_os_error

DRAFT_SUFFIX: Final = ".part"
# Hidden files, such as the ._NAME that macOS adds on a share, are not images.
IMAGE_PATTERN: Final = "[!.]*.qcow2"
SEQUENCE: Final = "sequence-{}"
PINNED: Final = "pinned"
VM_DELETED: Final = "vm-deleted"
DELETED: Final = "deleted.json"
# A description includes the state of the VM's TPM.
DESCRIPTION_BYTES_MAX: Final = 32 << 20
_SEQUENCE: Final = re.compile(SEQUENCE.format(r"(\d{1,15})"), re.ASCII)
_TAKEOVER: Final = re.compile(r"takeover\.(\d{1,16})\.([\w-]+)(?:\.schedule-([\w-]*))?", re.ASCII)


class _Named(msgspec.Struct):
    name: str


def read_listing(store: Path, vm: str = "*") -> Listing:
    """Return the backups of all VMs in a store, or of one VM by UUID.

    Unreadable backups are included. Deleted backups and drafts are not.

    Raises:
        OperationError: The store's own directory is unreadable.
    """
    entries = _list_store(store)
    takeover = _parse_takeover(entries)
    names = sorted(filter(is_safe_name, entries if vm == "*" else [vm] * (vm in entries)))
    found = [
        each
        for name in filterfalse(is_system_entry, names)
        for each in _read_vm(store / name, takeover)
    ]
    items = (each for each in found if isinstance(each, Item))
    return build_listing(items, (each for each in found if isinstance(each, Problem)))


def find_vms_named(store: Path, name: str) -> list[str]:
    """Return the UUIDs of the VMs that have this name in any backup, without verifying anything.

    Raises:
        OperationError: The store's own directory is unreadable.
    """

    def has_name(directory: Path) -> bool:
        try:
            data = read_file(directory / DESCRIPTION, DESCRIPTION_BYTES_MAX)
            return msgspec.json.decode(data, type=_Named).name == name
        except READ_ERRORS:
            return False

    vms = filterfalse(is_system_entry, filter(is_safe_name, _list_store(store)))
    return [vm for vm in sorted(vms) if any(map(has_name, (store / vm).glob("*Z")))]


def read_takeover(store: Path) -> Takeover:
    """Return the last takeover of a store.

    Raises:
        OperationError: The store's own directory is unreadable.
    """
    return _parse_takeover(_list_store(store))


def takeover_file(takeover: Takeover) -> str:
    """Return the name of a takeover's marker file."""
    name, schedule = f"takeover.{takeover.number}.{takeover.owner.pool}", takeover.owner.schedule
    return name if schedule is None else f"{name}.schedule-{schedule}"


def _parse_takeover(entries: Iterable[str]) -> Takeover:
    # A regular expression would take several times as long for the directories of all VMs.
    matches = filter(None, (_TAKEOVER.fullmatch(x) for x in entries if x[0] == "t"))
    return last_takeover(Takeover(min(int(x[1]), SEQUENCE_MAX), Owner(x[2], x[3])) for x in matches)


def _list_store(store: Path) -> list[str]:
    with wrap_os_error(f"{store} cannot be read"):
        return os.listdir(store)


def _read_vm(directory: Path, takeover: Takeover) -> Iterator[Item | Problem]:
    """Yield the backups in a VM's directory, and problems such as a misnamed backup.

    Deleted backups, drafts and unrelated entries are skipped silently. A directory that links to
    another VM's backups yields only a problem, as does an unreadable one whose name is a UUID.
    """
    vm = directory.name
    try:
        if directory.is_symlink() and directory.parent.resolve() in directory.resolve().parents:
            yield Problem(text=f"{directory} is a link to another VM's backups: remove it", vm=vm)
            return
        names = sorted(os.listdir(directory))
    except (OSError, RuntimeError) as error:
        # A share has other directories too, such as lost+found.
        if is_uuid(vm):
            yield Problem(text=f"{directory} cannot be read: {_reason(error)}", vm=vm)
        return
    for name in filterfalse(is_system_entry, names):
        path = directory / name
        if is_backup_name(name):
            if not is_deleted(path):
                yield _read_item(path, takeover)
        elif not name.endswith(DRAFT_SUFFIX) and os.path.lexists(path / DESCRIPTION):
            text = f"{path} is not named like a backup: restore its name, or move it elsewhere"
            yield Problem(text=text, vm=vm)


def is_deleted(directory: Path) -> bool:
    """Return whether a backup is marked as deleted: it has deleted.json but no backup.json.

    A missing description alone means damage, not deletion.
    """
    try:
        names = os.listdir(directory)
    except OSError:
        return False
    return DELETED in names and DESCRIPTION not in names and not directory.is_symlink()


def _read_item(directory: Path, takeover: Takeover) -> Item:
    """Return the listing entry for a backup's directory, even if the backup is unreadable."""
    vm, made = directory.parent.name, directory.name
    names, backup, problem = list[str](), None, ""
    try:
        if directory.is_symlink():
            problem = f"{directory} is a symbolic link, not a backup"
        else:
            names = os.listdir(directory)
            data = read_file(directory / DESCRIPTION, DESCRIPTION_BYTES_MAX)
            backup = msgspec.json.decode(data, type=Backup)
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        problem = f"{directory / DESCRIPTION} cannot be read: {_reason(error)}"
    if backup and (backup.vm, backup.made) != (vm, made):
        backup, problem = None, f"{directory / DESCRIPTION} describes another backup"
    unverified = None
    if backup and _is_altered(directory, backup):
        unverified, backup = backup, None
        problem = f"{directory / DESCRIPTION} is damaged: the file does not match its checksum"
    numbers = [int(match[1]) for name in names if (match := _SEQUENCE.fullmatch(name))]
    sequence = numbers[0] if len(numbers) == 1 else backup.sequence if backup else 0
    return Item(
        vm=vm,
        made=made,
        sequence=min(sequence, SEQUENCE_MAX),
        backup=backup,
        error=problem,
        unverified=unverified,
        is_pinned=PINNED in names,
        is_vm_deleted=VM_DELETED in names,
        owner=current_owner(backup.writer, backup.generation, takeover) if backup else None,
    )


def _is_altered(directory: Path, backup: Backup) -> bool:
    """Return whether a description contradicts an intact manifest."""
    try:
        verify_description(directory, backup)
    except DamagedFile as error:
        return error.path.name == DESCRIPTION
    return False


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", "") or error)[:200]
