"""A disk that a host creates after it was declared dead does not remain as a disk without a name."""

import asyncio
from typing import Any, Final

import pytest

from host_agent.shell.simulated.storage import SimulatedStorage
from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import read_scenario

SR: Final = """{{ call = "SR.create null", as = "{0}", with = {{ host = "host1", type = "nfs", \
device_config = {{ location = "/{0}" }}, shared = true, sm_config = {{}} }} }}"""
DISK: Final = """with = {{ args = {{ SR = "{0}", virtual_size = 1073741824, name_label = "disk", \
type = "user", sharable = false, read_only = false, other_config = {{}} }} }}"""
SCENARIO: Final = """
title = "Another host deletes the new disk of a lost host, which then creates it"
pool = {{ hosts = 2 }}
vms.web = {{}}
steps = [
    {old},
    {new},
    {{ call = "VDI.create", as = "disk", {disk} }},
    {{ call = "VBD.create", with = {{ args = {{ VM = "web", VDI = "disk", userdevice = "0", \
bootable = true, mode = "RW", type = "Disk", empty = false, other_config = {{}}, \
qos_algorithm_type = "", qos_algorithm_params = {{}} }} }} }},
    {{ at = "2s", call = "host.disable host2" }},
    {{ call = "VM.start_on web host1" }},
    {{ at = "5s", later = true, fails = "HOST_OFFLINE host1", {call} }},
    {{ at = "6s", do = "cut-off host1" }},
    {{ at = "24s", call = "host.declare_dead host1" }},
    {{ at = "26s", call = "SR.scan new" }},
    {{ at = "{back}s", end = "cut-off host1" }},
    {{ at = "110s", call = "SR.get_VDIs new", gives = [] }},
]
"""
CALLS: Final = {
    "create": f'call = "VDI.create", {DISK.format("new")}',
    "migrate": 'call = "VDI.pool_migrate disk new"',
}
STALL_S: Final = 30.0


@pytest.mark.parametrize("back_s", [30, 40], ids=["back-before", "back-after"])
@pytest.mark.parametrize("call", CALLS)
def test_a_late_disk_is_deleted_when_its_host_returns(
    monkeypatch: pytest.MonkeyPatch, call: str, back_s: int
) -> None:
    create_disks, created = SimulatedStorage.create_disks, []

    async def create_late(storage: SimulatedStorage, specs: Any, control: Any) -> Any:
        if specs[0].storage.location != "/new":
            return await create_disks(storage, specs, control)
        await asyncio.sleep(STALL_S)
        created.append(await create_disks(storage, specs, control))
        return created[-1]

    monkeypatch.setattr(SimulatedStorage, "create_disks", create_late)
    srs = {name: SR.format(name) for name in ("old", "new")}
    text = SCENARIO.format(**srs, disk=DISK.format("old"), call=CALLS[call], back=back_s)
    played = play(read_scenario(text, "late-disk"))
    assert created
    assert played.is_passed, str(played)
