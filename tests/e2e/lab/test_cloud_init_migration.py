"""A guest with a cloud-init disk moves between hosts and SRs that share no storage."""

from pathlib import Path
from typing import Final

from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.transfers import get
from tests.support.cli import create_vm, json_output, vmpool
from tests.support.lab.guests import FAST_TICKS, LabPool
from tests.support.pool import until

pytestmark = NIGHTLY_WITH_REAL_GUESTS
NAME: Final = "cloud"


def test_a_running_guest_migrates_with_its_cloud_init_disk(stage: LabPool, tmp_path: Path) -> None:
    api, pool = stage.api, stage.pool
    first, second = (host.name for host in stage.lab.hosts)
    here, there = (stage.create_local_sr(name) for name in (first, second))
    (settings := tmp_path / "user-data").write_text("#cloud-config\ntimezone: UTC\n")
    kernel = api.VM.get_PV_kernel(stage.guest("model").vm)
    boot = ("--kernel", kernel, "--args", f"{FAST_TICKS} vmpool.check=8")
    disks = ("--disk", "16MiB", "--sr", here, "--cloud-init", str(settings))
    guest = stage.guest_of(api.VM.get_by_uuid(create_vm(pool, NAME, *boot, *disks)))
    vbds = {api.VBD.get_mode(vbd): vbd for vbd in api.VM.get_VBDs(guest.vm)}
    _, seed = get(pool, vdi=api.VBD.get_VDI(vbds["RO"]))
    assert b"timezone: UTC" in seed
    vmpool(pool, "vm", "start", NAME)

    def migrate(host: str, expected: str, *options: str) -> None:
        command = ("vm", "migrate", NAME, "--to", host, *options)
        assert [x["SR"] for x in json_output(pool, *command, "--check")] == [expected] * 2
        assert json_output(pool, *command)["host"] == host
        assert {api.VDI.get_SR(api.VBD.get_VDI(vbd)) for vbd in vbds.values()} == {expected}
        assert get(pool, vdi=api.VBD.get_VDI(vbds["RO"]))[1] == seed
        guest.wait_for_output(rf"tick {guest.ticks()[-1] + 3} ")

    guest.wait_for_output(r"tick 2 ")
    migrate(second, there)
    migrate(second, stage.sr, "--sr", stage.sr)  # Both disks move within the host.
    migrate(first, here, "--sr", here)
    until(
        lambda: api.SR.get_VDIs(there) + api.SR.get_VDIs(stage.sr) == [],
        what="the former disks are deleted",
    )
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1)), "it ran all the time"
    assert "wrong block" not in guest.output
    api.VM.hard_shutdown(guest.vm)
