"""A restore in place uses the backup and the SR that were asked for, and can be repeated."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient
from vmpool.backup.restore import in_place
from vmpool.backup.store.description import Backup, Disk
from vmpool.cli.backup import restore_in_place
from vmpool.client.errors import Interrupted
from vmpool.client.output.render import Terminal


@dataclass
class Restores:
    """Restores a backup of `web` without data. `transfers` has the store of each transfer."""

    client: SimulatedClient
    backup: Backup
    transfers: list[str] = field(default_factory=list)

    def run(self, store: str, sr: str = "") -> None:
        def with_local_backup(backup: Backup, use: Any) -> Any:
            staging = use(SimpleNamespace(checked_disk=lambda *_: None), backup)
            self.transfers.append(store)
            return staging

        source: Any = SimpleNamespace(name=store, with_local_backup=with_local_backup)
        command = restore_in_place.InPlaceRestore(self.client, Terminal(), [], sr, True, False)
        command._from_store(source, self.backup)


@pytest.fixture
def restores(monkeypatch: pytest.MonkeyPatch) -> Iterator[Restores]:
    def import_disk(*_: object, create: Any) -> tuple[str, None]:
        return create(1 << 20), None

    monkeypatch.setattr(in_place, "description_damage", lambda *_: [])
    monkeypatch.setattr(in_place, "import_disk", import_disk)
    monkeypatch.setattr(in_place, "transfer_disks", lambda *x: [job(None) for _, job in x[-1]])
    with two_teams() as teams:
        client = SimulatedClient(teams)
        monkeypatch.setattr(client, "disconnect", lambda: None)
        monkeypatch.setattr(
            restore_in_place,
            "run_task",
            lambda _client, _terminal, *x, **_: SimpleNamespace(value=client.call(*x)),
        )
        disk = client.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
        client.call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.web, "VDI": disk})
        vbds = [client.call("VBD.get_record", x) for x in client.call("VM.get_VBDs", teams.web)]
        vbds = [x | {"VDI": client.call("VDI.get_uuid", x["VDI"])} for x in vbds]
        backup = Backup(
            vm=client.call("VM.get_uuid", teams.web),
            name="web",
            made="2026-12-24T02-00-00Z",
            record={},
            disks=tuple(Disk(vdi=x["VDI"], name="", size=1 << 20, snapshot="") for x in vbds),
            vbds=cast("Any", vbds),
        )
        yield Restores(client, backup)


def test_an_interrupted_restore_is_continued_only_for_the_same_store_and_sr(
    restores: Restores, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object, **_options: object) -> None:
        raise Interrupted("nothing was swapped")

    monkeypatch.setattr(restore_in_place, "run_task", interrupt)
    for store in ("/first", "/first", "/second"):
        with pytest.raises(Interrupted):
            restores.run(store)
    assert restores.transfers == ["/first", "/second"]
    with pytest.raises(Interrupted):
        restores.run("/second", restores.client.teams.pool.sr)
    assert restores.transfers == ["/first", "/second", "/second"]


def test_a_disk_that_was_attached_again_is_no_later_disk(restores: Restores) -> None:
    call, vm = restores.client.call, restores.client.teams.web

    def data_vbd() -> Any:
        return next(x for x in call("VM.get_VBDs", vm) if call("VBD.get_userdevice", x) == "1")

    call("VBD.destroy", data_vbd())
    restores.run("/backups")
    restores.run("/backups")
    call("VM.revert", call("VM.snapshot", vm, "later"))
    image = call("VDI.get_location", call("VBD.get_VDI", data_vbd()))
    restores.run("/backups")
    assert call("VDI.get_location", call("VBD.get_VDI", data_vbd())) != image
