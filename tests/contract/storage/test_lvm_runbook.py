"""The commands of the runbook for damaged LVM metadata, on a real volume group."""

import re
from pathlib import Path

import pytest

from host_agent.shell.ports.lvm import Group, Volume
from host_agent.shell.storage.lvm.commands import LvmCommands
from shared.xenapi.errors import SrBackendFailure
from tests.support.lab.lvm import loop_device, needs_lvm
from tests.support.volume_groups import MIB, run

RUNBOOK = Path(__file__).parents[3] / "docs/how-to/runbook/lvm-metadata.md"
# The checksum of the current metadata text, in the header of the metadata area.
CHECKSUM_OFFSET = 4096 + 56


@needs_lvm
@pytest.mark.nightly
async def test_the_runbook_restores_the_version_that_matches_the_mappings(tmp_path: Path) -> None:
    save, search, extract, repair, compare, enable = re.findall(
        r"```sh\n(.*?)```", RUNBOOK.read_text(), re.DOTALL
    )
    lvm = LvmCommands()
    with loop_device() as device:
        group = Group(name="vmpool-runbook-test", lun=device)

        def step(commands: str, offset: str = "") -> str:
            variables = f"VG={group.name} LUN={device} OFFSET={offset}"
            return run("bash", "-ec", f"cd {tmp_path}; {variables}\n{commands}")

        await lvm.create_group(group, [device])
        for name in ("halted-disk", "running-disk"):
            await lvm.create(group, Volume(name=name, size=8 * MIB))
        await lvm.activate(group, ["running-disk"])
        try:
            before = await lvm.read_group(group)
            step(f"printf XXXX | dd of=$LUN bs=1 seek={CHECKSUM_OFFSET} conv=fsync")
            with pytest.raises(SrBackendFailure):
                await lvm.create(group, Volume(name="new", size=MIB))

            step(save)
            *_, older, newest = re.findall(r"metadata at (\d+)", step(search))
            for offset, mismatches in ((older, 1), (newest, 0)):
                step(f"rm -f metadata.txt\n{extract}{repair}", offset)
                assert step(compare).count("running-disk") == mismatches
            with pytest.raises(SrBackendFailure):
                await lvm.create(group, Volume(name="new", size=MIB))
            step(enable)

            assert await lvm.read_group(group) == before
            await lvm.create(group, Volume(name="new", size=MIB))
        finally:
            await lvm.deactivate(group.name, "running-disk")
