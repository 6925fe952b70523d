"""A damaged item in a backup store affects only itself, and the order of backups does not depend on
the clock.
"""

import os
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest
from typer.testing import CliRunner

from tests.support.backup_store import backup_of
from vmpool.backup.store.description import DESCRIPTION, Backup
from vmpool.backup.store.directory import IDENTITY_COPY_FILE, IDENTITY_FILE, IncompletePrune, Store
from vmpool.backup.store.layout import DESCRIPTION_BYTES_MAX
from vmpool.cli.backup.command import app
from vmpool.client.errors import OperationError

WEB: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DB: Final = "1e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DAYS: Final = [f"2020-01-0{day}T02-00-00Z" for day in range(1, 6)]
FUTURE: Final = "2999-01-01T02-00-00Z"


@pytest.fixture
def store(tmp_path: Path) -> Store:
    made = Store(tmp_path / "backups")
    made.initialize()
    return made


def add(store: Store, vm: str, made: str, sequence: int) -> Backup:
    name = "web" if vm == WEB else "db"
    backup = Backup(vm=vm, name=name, made=made, sequence=sequence, record={})
    with store.backup_lock(), store.draft_directory(vm, made) as draft:
        store.publish(draft, backup)
    return backup


def names(store: Store, vm: str = WEB) -> list[str]:
    return [item.made for item in store.listing(vm).items]


def replaced_by(create: Callable[[Path], object]) -> Callable[[Path], None]:
    def damage(path: Path) -> None:
        path.unlink()
        create(path)

    return damage


def link_directory(path: Path) -> None:
    path.parent.symlink_to(path.parent.rename(path.parents[3] / "elsewhere"))


DAMAGE: Final[dict[str, Callable[[Path], object]]] = {
    "empty": lambda path: path.write_bytes(b""),
    "garbled": lambda path: path.write_bytes(path.read_bytes().replace(b"web", b"\xff\xfe")),
    "wrong type": lambda path: path.write_text(path.read_text().replace('"web"', "7")),
    "another backup": lambda path: path.write_text(path.read_text().replace(WEB, DB)),
    "nested": lambda path: path.write_text('{"record": {"a": ' + "[" * 100_000),
    "huge": lambda path: os.truncate(path, DESCRIPTION_BYTES_MAX * 100),
    "missing": Path.unlink,
    "fifo": replaced_by(os.mkfifo),
    "directory": replaced_by(Path.mkdir),
    "link": replaced_by(lambda path: path.symlink_to("/dev/zero")),
    "linked directory": link_directory,
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_an_unreadable_backup_is_named_and_kept_and_affects_no_other_vm(
    store: Store, kind: str
) -> None:
    old, new = (add(store, WEB, DAYS[number], number + 1) for number in range(2))
    old_db, new_db = (add(store, DB, DAYS[number], number + 1) for number in range(2))
    DAMAGE[kind](store.path(new) / DESCRIPTION)

    (problem,) = store.listing().problems
    assert str(store.path(new)) in problem.text
    assert backup_of(store, "db") == new_db
    with pytest.raises(OperationError, match=new.made):
        backup_of(store, "web")
    assert backup_of(store, "web", old.made) == old

    with pytest.raises(IncompletePrune, match="may depend on them"):
        store.remove([old, old_db])
    assert (names(store), names(store, DB)) == (DAYS[:2], [new_db.made])

    store.remove([store.listing(WEB).items[-1]])
    assert (backup_of(store, "web"), store.listing().problems) == (old, [])


@pytest.mark.parametrize("kind", DAMAGE)
def test_the_newest_backup_is_the_last_one_made_even_if_it_is_unreadable(
    store: Store, kind: str
) -> None:
    first = add(store, WEB, DAYS[4], 1)
    last = add(store, WEB, DAYS[0], 2)
    assert backup_of(store, "web") == last
    DAMAGE[kind](store.path(last) / DESCRIPTION)
    with pytest.raises(OperationError, match=last.made):
        backup_of(store, "web")
    for time_prefix in (first.made, first.made[:10]):
        assert backup_of(store, "web", time_prefix) == first


def test_an_older_backup_is_not_pinned_in_place_of_an_unreadable_directory(store: Store) -> None:
    add(store, WEB, DAYS[4], 1)
    link_directory(store.path(last := add(store, WEB, DAYS[0], 2)) / DESCRIPTION)
    result = CliRunner().invoke(app, ["pin", "web", "--from", store.name])
    assert last.made in str(result.exception)
    assert not any(item.is_pinned for item in store.listing().items)


def test_an_unreadable_backup_with_a_lower_number_does_not_block_a_restore(store: Store) -> None:
    old, new = (add(store, WEB, DAYS[number], number + 1) for number in range(2))
    (store.path(old) / DESCRIPTION).unlink()
    assert backup_of(store, "web") == new


def test_backups_of_older_versions_are_ordered_by_their_credible_timestamps(store: Store) -> None:
    for made, sequence in ((DAYS[0], 0), (FUTURE, 0), (DAYS[1], 1), (DAYS[2], 0), (DAYS[3], 2)):
        add(store, WEB, made, sequence)
    add(store, WEB, DAYS[4], 0)
    assert names(store) == [FUTURE, *DAYS]


def test_a_renamed_backup_is_not_silently_passed_over(store: Store) -> None:
    old, new = (add(store, WEB, DAYS[number], number + 1) for number in range(2))
    store.path(new).rename(store.directory / WEB / "renamed")
    (store.directory / WEB / ".DS_Store").touch()
    (problem,) = store.listing().problems
    assert "renamed" in problem.text
    with pytest.raises(OperationError, match="renamed"):
        backup_of(store, "web")
    with pytest.raises(IncompletePrune, match="renamed"):
        store.remove([old])
    assert backup_of(store, "web", old.made) == old


@pytest.mark.parametrize(
    "kind", ["empty", "missing", "no uuid", "directory", "link", "huge", "fifo"]
)
def test_a_store_with_a_damaged_identity_stays_usable_and_is_repaired(
    store: Store, kind: str
) -> None:
    backup, identity = add(store, WEB, DAYS[0], 1), store.identity
    damage = DAMAGE.get(kind, lambda path: path.write_text('{"id": "garbled"}'))
    damage(store.directory / IDENTITY_FILE)
    assert (store.backups(), store.identity) == ([backup], identity)
    (problem,) = store.listing().problems
    assert IDENTITY_FILE in problem.text
    assert problem.may_hide_backup is False
    assert store.listing(WEB).problems == []
    store.initialize()
    add(store, WEB, DAYS[1], 2)
    assert (store.listing().problems, store.identity) == ([], identity)


def test_a_store_without_identity_files_is_identified_by_its_path(store: Store) -> None:
    add(store, WEB, DAYS[0], 1)
    for name in (IDENTITY_FILE, IDENTITY_COPY_FILE):
        (store.directory / name).unlink()
    (store.directory / IDENTITY_FILE / "prevents the repair").mkdir(parents=True)
    derived = str(uuid.uuid5(uuid.NAMESPACE_URL, str(store.directory)))
    add(store, WEB, DAYS[1], 2)
    assert Store(store.directory.rename(store.directory.with_name("moved"))).identity == derived


def test_a_vm_whose_directory_is_unreadable_is_named(store: Store) -> None:
    add(store, WEB, DAYS[0], 1)
    other = add(store, DB, DAYS[0], 1)
    shutil.rmtree(store.directory / WEB)
    (store.directory / WEB).touch()
    assert (store.backups(), [x.vm for x in store.listing().problems]) == ([other], [WEB])


def test_a_pinned_backup_cannot_be_deleted(store: Store) -> None:
    backup = add(store, WEB, DAYS[0], 1)
    (item,) = store.listing().items
    for is_pinned in (False, True, True):
        store.pin(item, is_pinned=is_pinned)
    with pytest.raises(IncompletePrune, match="pinned") as raised:
        store.remove([backup])
    assert [(x.vm, x.is_postponed) for x in raised.value.problems] == [(WEB, False)]
    store.pin(item, is_pinned=False)
    store.remove([backup])
    assert names(store) == []
