"""A complete in-process pool with the production master and agents, on virtual time.

It has an SR and networks, and is driven one call at a time. Nothing happens between calls. Its
state is read through the API and the hypervisors' port interface.
"""

import asyncio
import contextlib
import random
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.simulated.machine import SimulatedMachine
from host_agent.shell.simulated.storage import MARKER, SimulatedStorage
from pool_master.shell.http.calls import Call, Success
from pool_master.shell.http.peers import LocalRoot
from shared.protocol.messages import DomainObservation
from tests.support.quick_libvirt import patched_test_driver, quick_hypervisor
from tests.support.threaded_loop import ThreadedLoop
from vmpool.simulator.clients.client import Refused, Session
from vmpool.simulator.runs.simulation import READY_DELAY_S, suppress_logging
from vmpool.simulator.world.cluster import MIB, Cluster, Host
from vmpool.simulator.world.processes import SimulationLoop, end_world, ordered_cancel_scopes

HOST_MEMORY: Final = 2_500 * MIB
CALL_S_MAX: Final = 600.0
RECOVER_S_MAX: Final = 60.0


@dataclass(frozen=True)
class Sight:
    """All objects of some classes, and what the hypervisors have by their hosts' uuids."""

    records: dict[str, dict[str, dict[str, Any]]]
    domains: dict[str, list[DomainObservation]]


class LibvirtCluster(Cluster):
    """A pool of one host, which is libvirt's own test driver."""

    def hypervisor_of(self, host: Host) -> Hypervisor:
        """Return a connection of its own."""
        del host
        return quick_hypervisor()


class WholePool:
    """One pool; `close` it."""

    hosts = 2
    bridges: tuple[str, ...] = ("xenbr0", "xenbr1")
    copies_live = True
    migrates = True
    lacks: Sequence[str] = ()  # what its hypervisor may refuse with OPERATION_NOT_ALLOWED
    location = "/disks"

    def __init__(self, seed: int = 1) -> None:
        self._around = contextlib.ExitStack()
        self._around.enter_context(suppress_logging())
        self._around.enter_context(ordered_cancel_scopes())
        self.loop = self.new_loop()
        self.cluster = self.new_cluster(seed)
        for host in self.cluster.hosts:
            host.machine = SimulatedMachine(memory_total=HOST_MEMORY, bridges=self.bridges)
        self._session = Session(self.cluster, random.Random(seed))
        self._looking: dict[str, Hypervisor] = {}
        self.run(self._begin())

    def new_loop(self) -> SimulationLoop:
        """Return the loop on which all of it runs."""
        return SimulationLoop()

    def new_cluster(self, seed: int) -> Cluster:
        """Return its hosts and its master."""
        return Cluster(self.loop, seed, hosts=self.hosts, masters=1)

    async def _begin(self) -> None:
        self.cluster.start_all()
        for host in self.cluster.hosts:
            await self._session.call("host.create", host.uuid, host.name)
            self._looking[host.uuid] = self.cluster.hypervisor_of(host)
        await asyncio.sleep(READY_DELAY_S)
        for hypervisor in self._looking.values():
            await hypervisor.open()
        first = (await self._session.call("host.get_all"))[0]
        where = {"location": self.location}
        self._ref = await self._login()
        made: Any = ("0", "disks", "", "nfs", "user", True, {})
        self.sr: str = await self._session.call("SR.create", first, where, *made)

    def log_in(self) -> None:
        """Begin a new session for `record` and `records`, as after a restart of the master."""
        self._ref = self.run(self._login())

    async def _login(self) -> str:
        api = self.cluster.masters[0].api
        assert api is not None
        call = Call(method="session.login_with_password", parameters=["root", "", "2.21", "tests"])
        answer = await api.call(call, LocalRoot())
        assert isinstance(answer, Success), answer
        return str(answer.value)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Do it, for a bounded time."""
        return self.loop.run_until_complete(asyncio.wait_for(work, CALL_S_MAX))

    def call(self, method: str, *values: Any) -> Any:
        """Make a call and give its answer.

        Raises:
            Refused: so it is.
        """
        return self.run(self._session.call(method, *values))

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self.run(asyncio.sleep(seconds))

    def record(self, name: str, ref: str) -> dict[str, Any]:
        """Return an object as clients see it."""
        found: dict[str, Any] = self.run(self._read(f"{name}.get_record", ref))
        return found

    def records(self, name: str) -> dict[str, dict[str, Any]]:
        """Return all objects of a class."""
        found: dict[str, dict[str, Any]] = self.run(self._read(f"{name}.get_all_records"))
        return found

    def look(self, *names: str) -> Sight:
        """Look at everything at once."""

        async def look() -> Sight:
            records = {name: await self._read(f"{name}.get_all_records") for name in names}
            domains = {uuid: list(await each.inventory()) for uuid, each in self._looking.items()}
            return Sight(records, domains)

        found: Sight = self.run(look())
        return found

    async def _read(self, method: str, *values: Any) -> Any:
        # Without the way there and back: a look is to change nothing, and there are many of them.
        api = self.cluster.masters[0].api
        assert api is not None
        answer = await api.call(Call(method=method, parameters=[self._ref, *values]), LocalRoot())
        assert isinstance(answer, Success), answer
        return answer.value

    def files(self) -> list[str]:
        """Return the disks and the memory of suspended guests that there are."""
        files = [key for key in self.cluster.storage if not key.endswith(MARKER)]
        # What was suspended into an SR is that SR's file; the hypervisors keep what was in it
        # apart.
        folders = [image for image in self.cluster.store._images if "|" not in image]
        return [*folders, *files]

    def defects(self) -> list[str]:
        """Return what died of a defect, and what an agent has begun and not ended."""
        begun = [
            f"{host.name} goes on with {command}"
            for host in self.cluster.hosts
            if host.agent is not None
            for command in host.agent._journal.state.begun
        ]
        return [*self.cluster.internal_errors, *begun]

    def recovered(self, look: Callable[[], list[str]]) -> list[str]:
        """Return the problems that `look` still finds after the time allowed for recovery."""
        deadline = self.loop.time() + RECOVER_S_MAX
        while (wrong := look()) and self.loop.time() < deadline:
            self.wait(1.0)
        return wrong

    def close(self) -> None:
        """End everything."""
        try:
            end_world(self.loop)
            self.loop.close()
        finally:
            self._around.close()


class LibvirtPool(WholePool):
    """A pool on libvirt's test driver."""

    hosts = 1
    copies_live = False
    migrates = False
    lacks: Sequence[str] = (
        "VBD.plug",
        "VBD.unplug",
        "VBD.insert",
        "VBD.eject",
        "VIF.plug",
        "VIF.unplug",
    )

    def __init__(self, seed: int = 1) -> None:
        # Disks are simulated, but this driver writes a guest's memory into a file.
        self._folder = tempfile.TemporaryDirectory()
        self.location = self._folder.name
        self._libvirt = contextlib.ExitStack()
        self._libvirt.enter_context(patched_test_driver())
        find = SimulatedStorage.find

        async def find_file(*arguments: Any) -> Path | None:
            # Only the simulated hypervisor understands the suffix after "#".
            path = await find(*arguments)
            return None if path is None else Path(str(path).rpartition("#")[0])

        patch = self._libvirt.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(SimulatedStorage, "find", find_file)
        super().__init__(seed)

    def new_loop(self) -> SimulationLoop:
        """Return one that waits for libvirt's threads."""
        return ThreadedLoop()

    def new_cluster(self, seed: int) -> Cluster:
        """Return the host."""
        return LibvirtCluster(self.loop, seed, hosts=self.hosts, masters=1)

    def close(self) -> None:
        """The driver lives in this process: another pool must not find its guests."""
        try:
            for hypervisor in self._looking.values():
                self.run(hypervisor.destroy_all_fast())
                for seen in self.run(hypervisor.inventory()):
                    self.run(hypervisor.destroy(seen.vm_uuid, seen.incarnation))
                self.run(hypervisor.close())
        finally:
            super().close()
            self._libvirt.close()
            self._folder.cleanup()


__all__ = ["LibvirtPool", "Refused", "WholePool"]
