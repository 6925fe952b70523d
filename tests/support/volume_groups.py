"""SRs in real LVM volume groups, with a coordinator that checks the driver's use of it."""

import json
import os
import subprocess
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

import pytest

from host_agent.shell.luns.machine_luns import MachineLuns
from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.lvm import Lvm
from host_agent.shell.storage.drivers import machine_storage
from host_agent.shell.storage.local_coordinator import LocalCoordinator
from host_agent.shell.storage.lvm.commands import LvmCommands
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups
from host_agent.shell.storage.volumes import LibvirtCalls
from shared.images.control import CommandControl
from shared.protocol.sr_access import HEARTBEAT_VOLUME
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.storage.luns import SHARED_GROUP_PREFIX, Lun, LunContent
from shared.xenapi.errors import VdiInUse
from tests.support.lab.lvm import loop_device, needs_lvm
from tests.support.loop_volumes import LoopLvm, loop_lvm

MIB: Final = 1 << 20
LOCAL, SHARED, ISCSI = "local group", "shared group on a loop device", "iSCSI LUN"
# The driver and QEMU's tools without LVM, for a kernel that has no device mapper.
LOOPS: Final = "a loop device for each volume"
# The device_config of an iSCSI LUN that the tests may overwrite, as JSON.
LUN_VARIABLE: Final = "VMPOOL_TEST_LUN"
_KEY: Final = 1
_REAL: Final = [needs_lvm, pytest.mark.nightly]
_NEEDS_LUN: Final = pytest.mark.skipif(LUN_VARIABLE not in os.environ, reason="needs an iSCSI LUN")
# ISCSI is a shared group too, so only the tests that need their own device use SHARED.
SHARED_KINDS: Final = [
    LOOPS,
    pytest.param(ISCSI, marks=[*_REAL, _NEEDS_LUN]),
]
KINDS: Final = [pytest.param(LOCAL, marks=_REAL), *SHARED_KINDS]


def run(*argv: object) -> str:
    """Run a program, assert that it succeeds, and return its output."""
    done = subprocess.run(list(map(str, argv)), check=False, capture_output=True, text=True)
    assert done.returncode == 0, (argv, done.stdout, done.stderr)
    return done.stdout


class DeviceLuns:
    """The part of `Luns` that the driver uses, with a loop device as the LUN."""

    def __init__(self, device: str, lvm: Lvm) -> None:
        self._device, self._lvm = device, lvm
        self._connected: dict[str, StorageConfig] = {}

    async def connect(self, storage: StorageConfig) -> str:
        self._connected[storage.sr_uuid] = storage
        return self._device

    def connected(self) -> tuple[StorageConfig, ...]:
        return tuple(self._connected.values())

    async def disconnect(self, storage: StorageConfig) -> None:
        self._connected.pop(storage.sr_uuid, None)

    async def inspect(self, storage: StorageConfig) -> Lun:
        if isinstance(self._lvm, LoopLvm):
            head = self._lvm.group.name.encode() if self._lvm.group else b""
        else:
            with open(self._device, "rb") as device:  # noqa: ASYNC230
                head = device.read(MIB)
        _, found, rest = head.partition(SHARED_GROUP_PREFIX.encode())
        content = LunContent.SR if found else LunContent.EMPTY
        return Lun(scsi_id="1", size=0, content=content, sr_uuid=rest[:36].decode())

    async def erase(self, storage: StorageConfig) -> None:
        if not isinstance(self._lvm, LoopLvm):
            run("blkdiscard", "-zf", "-l", MIB, self._device)

    async def rescan(self, storage: StorageConfig) -> int:
        if not isinstance(self._lvm, LoopLvm):
            run("losetup", "--set-capacity", self._device)
        return 0

    async def register(self, storage: StorageConfig, key: int) -> None:
        pass

    async def unregister(self, storage: StorageConfig, key: int) -> None:
        pass


class CheckingCoordinator(LocalCoordinator):
    """The coordinator of a LUN's only host. Another host seems to use `used_elsewhere`."""

    def __init__(self, luns: Luns, lvm: Lvm) -> None:
        super().__init__()
        self._luns, self._lvm = luns, lvm
        self._sr_uuid = ""
        self.claimed: dict[str, bool] = {}
        self.used_elsewhere: set[str] = set()
        # What another host does before the next claim is granted.
        self.before_grant: Callable[[], Awaitable[None]] | None = None

    async def join(self, storage: StorageConfig) -> None:
        await self._luns.register(storage, _KEY)

    async def leave(self, storage: StorageConfig) -> None:
        await self._luns.unregister(storage, _KEY)

    async def claim(self, storage: StorageConfig, volumes: Mapping[str, bool]) -> None:
        action, self.before_grant = self.before_grant, None
        if action is not None:
            await action()
        self._sr_uuid = storage.sr_uuid
        self.claimed |= {x: writes or self.claimed.get(x, False) for x, writes in volumes.items()}

    def claims(self) -> dict[str, tuple[str, ...]]:
        return {self._sr_uuid: tuple(self.claimed)}

    def end_writes(self, sr_uuid: str, name: str) -> None:
        self.claimed |= {x: False for x in self.claimed if x == name}

    async def release(self, sr_uuid: str, names: Collection[str]) -> None:
        active = {each.name for each in await self._lvm.list_active()}
        assert active.isdisjoint(names), "a volume is released while it is mapped"
        self.claimed = {name: writes for name, writes in self.claimed.items() if name not in names}

    @asynccontextmanager
    async def metadata_change(
        self, storage: StorageConfig, *, frees: Collection[str] = (), may_fence: bool = True
    ) -> AsyncIterator[None]:
        for name in self.used_elsewhere.intersection(frees):
            raise VdiInUse(name, "destroy")
        async with super().metadata_change(storage):
            yield


@dataclass
class GroupHost:
    """A host with an LVM SR, and the operations that tests perform on its disks."""

    sr: StorageConfig
    lvm: Lvm
    luns: Luns
    device: str = ""

    def __post_init__(self) -> None:
        self.restart_agent()

    def restart_agent(self) -> None:
        """Replace the driver with one that knows nothing of earlier calls."""
        self.coordinator = CheckingCoordinator(self.luns, self.lvm)
        self.groups = VolumeGroups(self.lvm, self.luns, self.coordinator)
        self.storage = machine_storage(cast("LibvirtCalls", None), self.groups)

    def spec(self, image_format: str = "qcow2", size: int = 16 * MIB, **more: Any) -> DiskSpec:
        """Return the specification of a new disk. A `base` or a `source` is in the same SR."""
        if source := more.get("base") or more.get("source"):
            known = {"source": source, "source_format": source.rpartition(".")[2]}
            more = {"source_storage": self.sr, **known, **more}
        name = f"{uuid.uuid4()}.{image_format}"
        values = {"storage": self.sr, "name": name, "format": image_format, **more}
        return DiskSpec(size=size, **values)

    async def create(self, image_format: str = "qcow2", size: int = 16 * MIB, **more: Any) -> str:
        """Create a disk, and return its name."""
        spec = self.spec(image_format, size, **more)
        await self.storage.create_disks((spec,), CommandControl(lambda _: None, lambda: False))
        return spec.name

    def claims(self) -> dict[str, bool]:
        """Return the claims of all volumes but the heartbeat's, which is always active."""
        return {
            x: writes for x, writes in self.coordinator.claimed.items() if x != HEARTBEAT_VOLUME
        }

    def path(self, name: str) -> Path:
        return Path(self.sr.location, name)

    async def io(self, name: str, *commands: str) -> None:
        """Run commands of qemu-io on a disk, and assert that all patterns are as expected."""
        writes = any(command.startswith("write") for command in commands)
        options = [word for command in commands for word in ("-c", command)]
        async with self.storage.activate(self.sr, {name: writes}):
            flags = ("-t", "none", "-f", name.rpartition(".")[2], *(() if writes else ("-r",)))
            assert "failed" not in run("qemu-io", *flags, *options, self.path(name))

    async def sizes(self) -> dict[str, int]:
        """Return the size in MiB of each volume, including drafts but not the SR's own volumes."""
        volumes = (await self.groups.read(self.sr)).volumes.values()
        return {
            x.name: x.size // MIB
            for x in volumes
            if not x.name.startswith(("vmpool-sr.", HEARTBEAT_VOLUME))
        }


@asynccontextmanager
async def group_host(kind: str, directory: Path) -> AsyncIterator[GroupHost]:
    """Yield a host with a new SR, and afterwards check that nothing is left active."""
    async with AsyncExitStack() as stack:
        luns: Luns
        lvm: Lvm = LvmCommands()
        if kind == ISCSI:
            luns, device, config = MachineLuns(), "", json.loads(os.environ[LUN_VARIABLE])
        elif kind == LOOPS:
            lvm = stack.enter_context(loop_lvm(directory))
            luns, device, config = cast("Luns", DeviceLuns("none", lvm)), "", {"SCSIid": "1"}
        else:
            device = stack.enter_context(loop_device())
            luns, config = cast("Luns", DeviceLuns(device, lvm)), {"SCSIid": "1"}
        if kind == LOCAL:
            config = {"vg": f"test-{os.getpid()}", "device": device}
            stack.callback(run, "vgremove", "--force", config["vg"])
        sr_type = {LOCAL: "lvm", ISCSI: "lvmoiscsi"}.get(kind, "lvmohba")
        sr = StorageConfig(sr_uuid=str(uuid.uuid4()), type=sr_type, device_config=config)
        host = GroupHost(sr, lvm, luns, device)
        await host.storage.attach(sr, is_new=True)
        try:
            yield host
            if sr.kind.needs_fencing:
                assert not await host.storage.deactivate_idle()
                assert host.claims() == {}
        finally:
            host.restart_agent()
            for name in await host.sizes():
                await host.groups.remove(sr, name)
            await host.storage.detach(sr, is_final=True)
