"""A real guest moves between hosts with its disks, snapshots, memory and TPM, in every state (I56)."""

import shutil
from typing import Final

import pytest

from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.lab.nomads import Nomad, Place, Site
from tests.support.lab.guests import MIB, LabPool
from tests.support.pool import until

pytestmark = [
    *NIGHTLY_WITH_REAL_GUESTS,
    pytest.mark.skipif(shutil.which("swtpm_setup") is None, reason="there is no swtpm"),
]
SIZE: Final = 32 * MIB


def test_disks_snapshots_memory_and_tpm_arrive_unchanged_and_thin_in_every_power_state(
    local_stage: LabPool,
) -> None:
    stage, api = local_stage, local_stage.api
    places = {name: Place(ref, stage.create_local_sr(name)) for name, ref in stage.hosts.items()}
    nomad = Nomad.create(Site.of_lab(stage), places["host1"], size=SIZE)

    def move(source: str, destination: str) -> None:
        nomad.move_to(places[destination])
        old, new = (stage.lab.shared / f"own-{name}" for name in (source, destination))
        assert not [x for x in old.iterdir() if x.suffix in {".qcow2", ".raw"}]
        states = stage.pool.data / source
        until(lambda: not list(states.glob("**/vtpm/*-*")), what="the old TPM state is deleted")
        assert sum(x.stat().st_blocks * 512 for x in new.glob("*.qcow2")) < 1.5 * SIZE

    nomad.start_and_take_snapshots()
    move("host1", "host2")
    api.VM.suspend(nomad.vm)
    move("host2", "host1")
    nomad.resume()
    api.VM.hard_shutdown(nomad.vm)
    move("host1", "host2")
    nomad.revert_to_each_snapshot()
