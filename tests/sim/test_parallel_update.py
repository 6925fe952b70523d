"""A rolling update of several hosts at a time, with the real coordinator and a simulated pool."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import pytest

from pool_master.core.hosts.update_order import Machine
from shared.settings.definitions import EVACUATED_FOR_UPDATE
from vmpool.client import retry
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import Target
from vmpool.machine.jobs import rolling_update
from vmpool.simulator.clients.client import Refused
from vmpool.simulator.runs.simulation import suppress_logging
from vmpool.simulator.scenarios.player import ScenarioRun
from vmpool.simulator.scenarios.reader import read_scenario
from vmpool.simulator.world.processes import SimulationLoop, run_world

TARGET: Final = Target(servers=("",), user="", password="", ca_file="", is_insecure=False)
VERSION: Final = "99.0"
NUMBERS: Final = range(1, 6)
SCENARIO: Final = "\n".join(
    [
        'title = "Each host has one protected VM, and memory for two more"',
        "pool = { hosts = 5, ha = true, tolerate = 1, memory_mib = 4096, migrate_s = 4.0 }",
        *(
            f'vms.v{n} = {{ on = "host{n}", ha_restart_priority = "restart", memory_mib = 1100 }}'
            for n in NUMBERS
        ),
        'steps = [{ by = "5s", v1 = "Running" }]',
        *(f'end.v{n} = "Running on host{n}"' for n in NUMBERS),
    ]
)


class Client(PoolClient):
    """Runs each call in the simulation, and shows the hosts in `updated` with the new version."""

    def __init__(self) -> None:
        super().__init__(TARGET)
        self.requests = SimpleQueue[Callable[[ScenarioRun], Awaitable[Any]] | None]()
        self.responses = SimpleQueue[Any]()
        self.updated: list[list[str]] = []

    def login(self) -> None:
        """Do nothing, because the simulation has its own session."""

    def simulate(self, request: Callable[[ScenarioRun], Awaitable[Any]]) -> Any:
        self.requests.put(request)
        if isinstance(result := self.responses.get(timeout=600), Refused):
            raise ApiError(result.description)
        return result

    def _call(self, method: str, parameters: Iterable[Any], key: str = "") -> Any:
        if method == "pool.get_masters":
            return {}
        values = [str(x) if type(x) is int else x for x in parameters]
        result = self.simulate(lambda run: run.session.call(method, *values))
        if method == "host.get_all_records":
            result = {ref: dict(host) for ref, host in result.items()}
            for host in result.values():
                if any(host["name_label"] in batch for batch in self.updated):
                    host["software_version"] = {"vmpool": VERSION}
        return result

    def install(self, batch: Sequence[Machine]) -> None:
        for machine in batch:
            host = self.call("host.get_record", machine.host)
            assert set(host["resident_VMs"]) <= {host["control_domain"]}
            assert not host["enabled"]
        (pool,) = self.call("pool.get_all_records").values()
        assert int(pool["ha_plan_exists_for"]) >= 1
        self.updated.append([machine.name for machine in batch])


class ClientWithExpiringTasks(Client):
    """Loses all finished evacuations whenever the coordinator has read the result of one."""

    def _call(self, method: str, parameters: Iterable[Any], key: str = "") -> Any:
        result = super()._call(method, parameters)
        if method == "task.destroy":
            # Fixed delay: the other evacuations finish in this simulated time.
            time.sleep(10)
            for task, record in self.call("task.get_all_records").items():
                if record["status"] == "success":
                    super()._call(method, [task])
        return result


class Update(ScenarioRun):
    """Runs the coordinator in a thread. The simulation advances only during the thread's calls."""

    client: Client

    async def run_steps(self) -> None:
        client = self.client
        update = rolling_update.RollingUpdate(
            TARGET, VERSION, client.install, BackgroundProgress(), in_place=False, parallel=8
        )
        with ThreadPoolExecutor() as threads:
            done = threads.submit(update.run)
            done.add_done_callback(lambda _: client.requests.put(None))
            for request in iter(client.requests.get, None):
                try:
                    client.responses.put(await request(self))
                except Refused as refused:
                    client.responses.put(refused)
            done.result()
        for host in self.checks.pool.hosts.values():
            assert host.enabled
            assert EVACUATED_FOR_UPDATE.key not in host.other_config


@pytest.mark.parametrize("kind", [Client, ClientWithExpiringTasks])
def test_batches_stay_within_the_failover_plan_and_all_vms_return(
    monkeypatch: pytest.MonkeyPatch, kind: type[Client]
) -> None:
    client = kind()
    for module in (retry, rolling_update):
        monkeypatch.setattr(module, "open_client", lambda _target: nullcontext(client))
    monkeypatch.setattr(time, "sleep", lambda s: client.simulate(partial(_sleep, s)))

    async def main(loop: SimulationLoop) -> tuple[str, ...]:
        update = Update(loop, read_scenario(SCENARIO, "update.toml"), recovers=True)
        update.client = client
        return (await update.run(0)).differences

    with suppress_logging():
        differences = run_world(main)
    assert not differences, differences
    assert client.updated == [["host1", "host2"], ["host3", "host4"], ["host5"]]


async def _sleep(seconds: float, _run: ScenarioRun) -> None:
    await asyncio.sleep(seconds)
