"""Hosts on an iSCSI SAN, and a check that the simulated SAN must pass too."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, cast

from host_agent.shell.ports.luns import Luns
from shared.protocol.storage import StorageConfig
from shared.storage.luns import LunsFound, ProbeLuns, lun_address
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.network import Network
from tests.support.linux.remote_luns import RemoteLuns, start_script
from tests.support.linux.san import CHAP_PASSWORD, CHAP_USER, PORTALS, TARGET_IQN, scsi_id

LUN_SIZE: Final = 64 << 20
SR_UUID: Final = "0f3c1a52-7d0e-4b7a-9c11-5a6b7c8d9e0f"
KEY_1, KEY_2, NEXT_KEY_1 = 0x1_0000_0001, 0xFFFF_FFFF_0000_0001, 0x1_0000_0002
TARGET: Final = {
    **{"target": PORTALS[0], "targetIQN": TARGET_IQN},
    **{"chapuser": CHAP_USER, "chappassword": CHAP_PASSWORD},
}
SR: Final = StorageConfig(
    sr_uuid=SR_UUID, type="lvmoiscsi", shared=True, device_config=TARGET | {"SCSIid": scsi_id(0)}
)
DEVICE: Final = f"/dev/mapper/{scsi_id(0)}"
WAIT_TIMEOUT_S: Final = 180.0


@dataclass(frozen=True, slots=True)
class Host:
    machine: LinuxMachine

    @property
    def luns(self) -> Luns:
        return cast("Luns", RemoteLuns(self.machine.address(Network.CONTROL)))

    def start_agent(self) -> None:
        self.machine.check(start_script(self.machine.address(Network.CONTROL)))

    async def probe(self, config: dict[str, str]) -> LunsFound:
        password = config.get("chappassword", "")
        return await self.luns.probe(ProbeLuns(address=lun_address(config), chap_password=password))

    async def join(self, key: int) -> None:
        await self.luns.connect(SR)
        await self.luns.register(SR, key)

    def can_write(self, device: str = DEVICE) -> bool:
        return not self.machine.run(f"dd if=/dev/zero of={device} bs=4k count=1 oflag=direct").code

    def writable_paths(self) -> int:
        disks = self.machine.check(f"ls /sys/block/$(basename $(realpath {DEVICE}))/slaves")
        return sum(self.can_write(f"/dev/{name}") for name in disks.split())

    def registration_count(self) -> int:
        """Return the number of registered paths. LIO lets all paths write if one is registered."""
        script = f"sg_persist --in -k {DEVICE} || sg_persist --in -k {DEVICE}"
        return self.machine.check(script).count("    0x")

    def session_count(self) -> int:
        return len(self.machine.check("ls /sys/class/iscsi_session").split())

    async def wait_for_paths(self, *states: bool) -> None:
        async def has_states() -> bool:
            return tuple(path.is_up for path in await self.luns.paths(SR)) == states

        await eventually(has_states)

    def before_registration(self, script: str) -> None:
        """Run a script once, just before the next command that registers a key."""
        self.machine.check(f"""mkdir -p /run/wrappers; cat >/run/wrappers/sg_persist <<'END'
#!/bin/bash
# The paths register concurrently, and only one of them can remove the wrapper.
if [[ $* == *register-ignore* ]] && rm /run/wrappers/sg_persist 2>/dev/null; then {script}; fi
exec /usr/bin/sg_persist "$@"
END
chmod +x /run/wrappers/sg_persist""")


async def eventually(is_true: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not await is_true():  # noqa: ASYNC110 - the state is on another machine
            await asyncio.sleep(0.5)


async def check_preemption(hosts: tuple[Host, ...]) -> None:
    first, second = hosts
    await first.join(KEY_1)
    await second.join(KEY_2)
    assert await first.luns.register_paths(SR, KEY_1)
    for _ in range(2):
        await second.luns.preempt(SR, KEY_2, KEY_1)
    assert not await first.luns.register_paths(SR, KEY_1)
    assert (first.writable_paths(), second.writable_paths()) == (0, 2)
    await first.luns.register(SR, NEXT_KEY_1)
    assert first.writable_paths() == 2
