"""A conversion's clones replace a VM's disks together, unless those have changed (I58)."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import Teams, two_teams
from vmpool.simulator.clients.client import Refused

SETTLING_S: Final = 10.0


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made
        made.assert_well("a conversion")


def add_disk(teams: Teams, **fields: Any) -> str:
    disk: str = teams.pool.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr, **fields})
    teams.pool.call(
        "VBD.create", {**NEW_DRIVE, "userdevice": "autodetect", "VM": teams.web, "VDI": disk}
    )
    return disk


def clone_disks(teams: Teams) -> dict[str, str]:
    """Give `web` a second, raw disk, and return the clone of each of its disks."""
    disks = teams.disk_of(teams.web), add_disk(teams, sm_config={"type": "raw"})
    clones = {x: teams.pool.call("VDI.clone_for_conversion", x) for x in disks}
    teams.pool.call("VM.snapshot", teams.web, "before")
    teams.pool.wait(SETTLING_S)
    return clones


def images_of(teams: Teams, disks: Any) -> list[str]:
    return [teams.pool.record("VDI", ref)["location"] for ref in disks]


def test_the_disks_get_the_images_of_their_clones_and_the_old_ones_are_deleted(
    teams: Teams,
) -> None:
    clones = clone_disks(teams)
    images = images_of(teams, clones.values())
    teams.pool.call("VM.complete_conversion", teams.web, [*clones.values()], "sata", "e1000")
    teams.pool.wait(SETTLING_S)
    assert images_of(teams, clones) == images
    assert teams.pool.record("VM", teams.web)["platform"]["disk_type"] == "sata"
    assert teams.pool.records("VDI").keys().isdisjoint(clones.values())


@pytest.mark.parametrize(
    "change", ["run", "rescue", "resize", "detach", "add", "second conversion"]
)
def test_a_change_of_a_disk_refuses_the_swap(teams: Teams, change: str) -> None:
    clones, call = clone_disks(teams), teams.pool.call
    _, raw = clones
    if change == "rescue":
        vbd = call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": raw})
        call("VM.start", teams.db, False, False)
        call("VM.hard_shutdown", teams.db)
        call("VBD.destroy", vbd)
    elif change == "run":
        call("VM.start", teams.web, False, False)
        call("VM.hard_shutdown", teams.web)
    elif change == "resize":
        call("VDI.resize", raw, str(8 << 20))
    elif change == "detach":
        call("VBD.destroy", *call("VDI.get_VBDs", raw))
    elif change == "add":
        add_disk(teams)
    else:
        call("VDI.clone_for_conversion", raw)
    images = images_of(teams, clones)
    with pytest.raises(Refused, match="its disks have changed"):
        call("VM.complete_conversion", teams.web, [*clones.values()], "sata", "e1000")
    assert images_of(teams, clones) == images
    assert "disk_type" not in teams.pool.record("VM", teams.web)["platform"]
    teams.pool.wait(SETTLING_S)
    assert (clones[raw] in teams.pool.records("VDI")) == (change == "add")
