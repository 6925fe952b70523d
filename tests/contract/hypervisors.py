"""The hypervisors that the contract tests run against. Each starts and ends empty."""

import asyncio
import contextlib
import functools
import os
import shutil
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from deploy.lab.hosts import Lab, LabConfig, LabHost
from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore, MemoryStore
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor, no_faults
from host_agent.shell.simulated.machine import SimulatedTimings
from shared.protocol.messages import (
    DomainChange,
    DomainChanged,
    DomainConfig,
    DomainObservation,
    MigrateDomain,
)
from tests.support.lab.networks import own_network
from tests.support.quick_libvirt import patched_test_driver, quick_hypervisor

MEMORY = "simulated in memory"
FOLDER = "simulated in a folder"
TEST_DRIVER = "libvirt test driver"
EMBEDDED = "libvirt embedded QEMU"
DAEMON = "libvirtd over TCP"

SIMULATED = (MEMORY, FOLDER)
LAB_HOST = pytest.param(DAEMON, marks=[pytest.mark.libvirt, pytest.mark.lab])
# Their guests react as if they had an operating system, which QEMU's here have not.
RESPONSIVE = (*SIMULATED, pytest.param(TEST_DRIVER, marks=pytest.mark.libvirt))
# The test's process can freeze their guests.
FREEZING = (*SIMULATED, pytest.param(EMBEDDED, marks=pytest.mark.libvirt))
# They attach devices to running guests.
PLUGGING = (*SIMULATED, LAB_HOST)
ALL = (
    *RESPONSIVE,
    LAB_HOST,
    # The same driver as the daemon's. Each start of a QEMU takes a second of a processor's time.
    pytest.param(EMBEDDED, marks=[pytest.mark.libvirt, pytest.mark.nightly]),
)

WAIT_S_MAX = 300.0

# What is made once and lasts for the whole run; conftest.py closes it.
WHOLE_RUN = contextlib.ExitStack()


def config(incarnation: int = 1, *, vm_uuid: str = "", **changes: Any) -> DomainConfig:
    """A small guest without disks: its firmware looks for something to boot, for ever."""
    values: dict[str, Any] = {
        "vm_uuid": vm_uuid or str(uuid.uuid4()),
        "name_label": "guest",
        "incarnation": incarnation,
        "memory_static_max": 64 << 20,
        "memory_target": 64 << 20,
        "vcpus_max": 1,
        "vcpus_at_startup": 1,
    }
    return DomainConfig(**{**values, **changes})


@contextlib.asynccontextmanager
async def running_hypervisor(
    kind: str, *, suspend_directory: str | None = None
) -> AsyncIterator[Hypervisor]:
    """One host's hypervisor, open."""
    with tempfile.TemporaryDirectory() as folder:
        images = f"{folder}/images" if suspend_directory is None else suspend_directory
        with patched_test_driver() if kind == TEST_DRIVER else contextlib.nullcontext():
            async with opened(_hypervisor(kind, Path(folder), images)) as hypervisor:
                yield hypervisor


@contextlib.asynccontextmanager
async def opened(hypervisor: Hypervisor) -> AsyncIterator[Hypervisor]:
    """It, open; what runs at the end is destroyed."""
    await hypervisor.open()
    try:
        yield hypervisor
    finally:
        for seen in await hypervisor.inventory():
            await hypervisor.destroy(seen.vm_uuid, seen.incarnation)
        await hypervisor.close()


def _hypervisor(kind: str, folder: Path, images: str) -> Hypervisor:
    match kind:
        case "simulated in memory":
            return SimulatedHypervisor(SimulatedFabric(), "a")
        case "simulated in a folder":
            timings = SimulatedTimings(poll_s=0.02)
            return SimulatedHypervisor(
                SimulatedFabric(DirectoryStore(folder)), "a", timings=timings
            )
        case "libvirt test driver":
            return quick_hypervisor(images)
        case "libvirtd over TCP":
            if reason := lab_unavailable_reason():
                pytest.skip(reason)
            return on_lab_host(daemons()[0], images)
        case _:
            return _embedded(images)


def _embedded(images: str) -> Hypervisor:
    if os.geteuid() != 0:
        pytest.skip("an embedded QEMU driver needs root")
    if shutil.which("qemu-system-x86_64") is None:
        pytest.skip("there is no qemu-system-x86_64")
    return _qemu(f"qemu:///embed?root={embedded_root_folder()}", images)


def _qemu(uri: str, images: str) -> Hypervisor:
    return LibvirtHypervisor(_settings(uri, images))


def on_lab_host(host: LabHost, images: str) -> LibvirtHypervisor:
    """Return the adapter for a lab host, which stores memory images in `images`."""
    return _SeenFromOutside(_settings(host.migrate_uri, images))


def _settings(uri: str, images: str) -> LibvirtSettings:
    return LibvirtSettings(uri=uri, accelerator="tcg", suspend_directory=images, has_vnc=False)


class _SeenFromOutside(LibvirtHypervisor):
    """An agent runs on its host, and kills the guests that it finds there. Here it would find those of other tests."""

    async def _on_processes(self, *_: object) -> tuple[str, ...]:
        return ()


@functools.cache
def daemons() -> tuple[LabHost, ...]:
    """The two hosts of a lab for the whole run."""
    data = Path(tempfile.mkdtemp(prefix="vmpool-contract-"))
    WHOLE_RUN.callback(shutil.rmtree, data, ignore_errors=True)
    lab = Lab.up(LabConfig(data=data, hosts=2, name=own_network("contract").name))
    WHOLE_RUN.callback(lab.down)
    return lab.hosts


def embedded_root_folder() -> Path:
    """One folder for the whole run: libvirt looks at every emulator it finds when it meets a new one."""
    root = Path(tempfile.gettempdir()) / f"vmpool-embedded-{os.getpid()}"
    WHOLE_RUN.callback(shutil.rmtree, root, ignore_errors=True)
    return root


@contextlib.asynccontextmanager
async def two_hypervisors(kind: str) -> AsyncIterator[tuple[Hypervisor, Hypervisor, MigrateDomain]]:
    """Those of two hosts, and the order to move a guest from the first to the second."""
    if kind != DAEMON:
        async with running_cluster(kind) as cluster:
            uri, address = "simulated://b", "127.0.0.1"
            yield cluster.a, cluster.b, _order(uri, address)
        return
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    source, destination = daemons()
    async with (
        opened(on_lab_host(source, "")) as a,
        opened(on_lab_host(destination, "")) as b,
    ):
        yield a, b, _order(destination.migrate_uri, destination.address)


def _order(uri: str, address: str) -> MigrateDomain:
    return MigrateDomain(destination_host="b", destination_uri=uri, migrate_uri=address)


@dataclass(frozen=True)
class Cluster:
    """A simulated cluster with hosts a and b, and the points at which it is to fail."""

    fabric: SimulatedFabric
    a: SimulatedHypervisor
    b: SimulatedHypervisor
    faults: dict[str, Exception]
    reopen: Callable[[str], SimulatedHypervisor]

    @property
    def whereabouts(self) -> list[tuple[str, str]]:
        """Host and state of every guest that runs."""
        return [(guest.host, guest.state.value) for guest in self.fabric.running_guests()]


@contextlib.asynccontextmanager
async def running_cluster(kind: str, *, migrate_s: float = 0.1) -> AsyncIterator[Cluster]:
    """Hosts a and b. In a folder each has a fabric of its own, as agents in processes of their own have."""
    with tempfile.TemporaryDirectory() as folder:
        timings = SimulatedTimings(
            migrate_s=migrate_s, shutdown_s=0.05, poll_s=0.02 if kind == FOLDER else 0.0
        )
        memory = SimulatedFabric(MemoryStore())
        faults: dict[str, Exception] = {}

        def fabric() -> SimulatedFabric:
            return SimulatedFabric(DirectoryStore(Path(folder))) if kind == FOLDER else memory

        def host(name: str) -> SimulatedHypervisor:
            points = faults.get if name == "a" else no_faults
            return SimulatedHypervisor(fabric(), name, timings=timings, faults=points)

        cluster = Cluster(fabric=fabric(), a=host("a"), b=host("b"), faults=faults, reopen=host)
        await cluster.a.open()
        await cluster.b.open()
        yield cluster


@dataclass
class Listener:
    """Collects what a hypervisor tells."""

    told: list[DomainChanged] = field(default_factory=list)
    _more: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def changes(self) -> list[DomainChange]:
        return [each.change for each in self.told]

    async def listen(self, hypervisor: Hypervisor) -> None:
        async for changed in hypervisor.events():
            self.told.append(changed)
            self._more.set()

    async def wait_for(self, change: DomainChange) -> DomainObservation:
        """Return the domain as it was told with `change`; fails where it never is."""
        async with asyncio.timeout(WAIT_S_MAX):
            while True:
                for each in self.told:
                    if each.change is change:
                        return each.observation
                self._more.clear()
                await self._more.wait()


@contextlib.asynccontextmanager
async def listening(hypervisor: Hypervisor) -> AsyncIterator[Listener]:
    """Listen to a hypervisor's events meanwhile."""
    listener = Listener()
    task = asyncio.create_task(listener.listen(hypervisor))
    try:
        # Listening begins before what is listened for.
        await asyncio.sleep(0)
        yield listener
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
