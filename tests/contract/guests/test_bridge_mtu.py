"""Real guests on a real bridge whose MTU changes. Requires root."""

import subprocess
from collections.abc import Iterator

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.networks import mtu as mtu_module
from host_agent.shell.networks.bridges import INTERFACES, can_create_bridges
from host_agent.shell.networks.mtu import usable_mtus, watch_mtus
from shared.protocol.messages import AttachNic, NicConfig
from tests.contract.guests.conftest import remove
from tests.contract.hypervisors import EMBEDDED, WAIT_S_MAX, config, running_hypervisor

pytestmark = [
    pytest.mark.libvirt,
    pytest.mark.skipif(not can_create_bridges(), reason="creating bridges needs root and ip"),
]


@pytest.fixture
def uplink(bridge: str) -> Iterator[str]:
    """The only port of `bridge`, which follows the MTU of its ports."""
    name = f"eth{bridge}"
    ip("add", name, "type", "veth", "peer", "name", f"{bridge}p")
    try:
        ip("add", bridge, "type", "bridge")
        ip("set", name, "master", bridge)
        yield name
    finally:
        remove(name)


def ip(*words: object) -> None:
    subprocess.run(["ip", "link", *map(str, words)], check=True)


def mtu_of(name: str) -> int:
    return int((INTERFACES / name / "mtu").read_text())


def tap_mtus(bridge: str) -> list[int]:
    ports = (INTERFACES / bridge / "brif").iterdir()
    return [mtu_of(port.name) for port in ports if not port.name.startswith("eth")]


def nic(bridge: str, number: int = 1) -> NicConfig:
    return NicConfig(device=str(number), mac=f"02:00:00:00:00:{number:02x}", bridge=bridge)


@pytest.mark.parametrize(
    "step",
    [
        "start",
        *(pytest.param(x, marks=pytest.mark.nightly) for x in ("hot-plug", "move", "resume")),
    ],
)
async def test_a_guest_with_a_smaller_mtu_does_not_lower_the_bridge(
    bridge: str, uplink: str, step: str, request: pytest.FixtureRequest
) -> None:
    internal = replace(nic(f"{bridge}i"), is_internal=True)
    request.addfinalizer(lambda: remove(internal.bridge))
    first = {"hot-plug": (), "move": (internal,)}.get(step, (nic(bridge),))
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config(nics=first)
        if step != "start":
            await hypervisor.start(guest, paused=False)
        if step == "resume":
            await hypervisor.suspend(guest.vm_uuid, 1, "image")
        ip("set", uplink, "mtu", 9000)

        if step == "start":
            await hypervisor.start(guest, paused=True)
        elif step == "resume":
            await hypervisor.resume(guest.vm_uuid, 2, "image")
        else:
            await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=nic(bridge)))

        assert (mtu_of(bridge), tap_mtus(bridge)) == (9000, [1500])
        ip("set", uplink, "mtu", 1400)
        assert usable_mtus()[bridge] == 1400


async def test_a_guest_gets_no_more_than_its_bridge_carries(bridge: str, uplink: str) -> None:
    ip("set", uplink, "mtu", 1400)
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config(nics=(nic(bridge),))
        await hypervisor.start(guest, paused=False)
        await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=nic(bridge, 2)))

        assert tap_mtus(bridge) == [1400, 1400]
    ip("set", uplink, "mtu", 9000)
    assert mtu_of(bridge) == 9000, "a bridge that no guest would lower is not pinned"


async def test_a_change_of_the_mtu_is_noticed(uplink: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mtu_module, "POLL_INTERVAL_S", 0.01)
    with anyio.fail_after(WAIT_S_MAX):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch_mtus, tasks.cancel_scope.cancel)
            for mtu in range(1501, 9000):
                ip("set", uplink, "mtu", mtu)
                # Fixed delay: the polling interval.
                await anyio.sleep(0.05)
