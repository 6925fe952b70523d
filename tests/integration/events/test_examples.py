"""The consumers in examples/ agree with an in-process pool, whatever happens to its VMs.

The billed time is compared with the time for which the simulated hypervisors ran each guest.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pytest

from examples.billing import update_ledger
from examples.inventory import update_inventory
from shared.protocol.messages import DomainState
from tests.integration.events.link import Link
from tests.source_files import ROOT
from tests.support.consumers import actual_inventory, stored_inventory

SAMPLE_INTERVAL_S: Final = 0.25
# A host's last heartbeat precedes its failure by up to this much. Each phase is much longer.
TOLERANCE_S: Final = 3.0
PHASE_S: Final = 10.0


class Consumers:
    """Runs both examples from their stored positions, and compares them with the pool."""

    def __init__(self, link: Link, directory: Path) -> None:
        self.pool, self.cluster, self._directory = link.pool, link.pool.cluster, directory
        self.web, self.db = link.teams.web, link.teams.db
        self.hosts = [self.pool.call("host.get_by_uuid", x.uuid) for x in self.cluster.hosts]
        self.ran_s = defaultdict[str, float](float)

    async def measure(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            guests = self.cluster.fabric.running_guests()
            for uuid in {x.vm_uuid for x in guests if x.state is DomainState.RUNNING}:
                self.ran_s[uuid] += SAMPLE_INTERVAL_S

    def wall_time(self) -> float:
        now = self.cluster.beginning + self.cluster.masters[0].skew
        return now.timestamp() + self.pool.loop.time()

    def step(self, method: str, *values: Any) -> Any:
        result = self.pool.call(method, *values)
        self.check_after(PHASE_S)
        return result

    def check_after(self, seconds: float) -> None:
        self.pool.wait(seconds)
        database = self._directory / "inventory.sqlite"
        update_inventory(str(database), wait=False)
        actual = actual_inventory(lambda name: self.pool.call(f"{name}.get_all_records"))
        assert stored_inventory(database) == actual
        ledger = update_ledger(self._directory / "billing.json")
        billed = {x.uuid: ledger.hours(x, self.wall_time()) * 3_600 for x in ledger.vms.values()}
        assert {uuid: seconds for uuid, seconds in billed.items() if seconds} == pytest.approx(
            dict(self.ran_s), abs=TOLERANCE_S
        )


@pytest.fixture
def consumers(link: Link, tmp_path: Path) -> Iterator[Consumers]:
    consumers = Consumers(link, tmp_path)
    measuring = link.pool.loop.create_task(consumers.measure())
    yield consumers
    measuring.cancel()


def test_every_example_is_listed() -> None:
    listed = (ROOT / "examples" / "README.md").read_text()
    programs = [x.name for x in (ROOT / "examples").glob("[!_]*.py")]
    assert programs
    assert [name for name in programs if f"]({name})" not in listed] == []


def test_the_examples_follow_a_vm_from_its_start_to_its_deletion(consumers: Consumers) -> None:
    step, web = consumers.step, consumers.web
    step("VM.start_on", web, consumers.hosts[0], True, False)
    step("VM.unpause", web)
    checkpoint = step("VM.checkpoint", web, "before")
    step("VM.set_name_label", web, "shop")
    step("host.set_name_label", consumers.hosts[1], "second")
    step("VM.pool_migrate", web, consumers.hosts[1], {})
    step("VM.pause", web)
    step("VM.unpause", web)
    step("VM.suspend", web)
    step("VM.resume", web, False, False)
    step("VM.hard_reboot", web)
    step("VM.revert", checkpoint)
    step("VM.resume", web, True, False)
    step("VM.hard_shutdown", web)
    step("VM.set_is_a_template", step("VM.clone", web, "copy"), True)
    step("VM.destroy", web)


@pytest.mark.parametrize("action", ["destroy", "restart", "preserve"])
def test_a_crashed_guest_is_not_billed(consumers: Consumers, action: str) -> None:
    # The test pool's own connection receives the hypervisor's events until the agent reconnects.
    consumers.cluster.kill_agent(consumers.cluster.hosts[0])
    consumers.cluster.start_agent(consumers.cluster.hosts[0])
    consumers.step("VM.set_actions_after_crash", consumers.web, action)
    consumers.step("VM.start_on", consumers.web, consumers.hosts[0], False, False)
    uuid = consumers.pool.call("VM.get_uuid", consumers.web)
    consumers.pool.loop.call_soon(consumers.cluster.fabric.guest_crash, uuid)
    consumers.check_after(PHASE_S)


def test_a_failed_host_is_billed_until_its_failure(consumers: Consumers) -> None:
    # given: one VM that HA restarts, and one that stays Running in the pool until its host returns
    pool, host = consumers.pool, consumers.cluster.hosts[0]
    pool.call("VM.set_ha_restart_priority", consumers.web, "restart")
    for vm in (consumers.web, consumers.db):
        pool.call("VM.start_on", vm, consumers.hosts[0], False, False)
    consumers.step("pool.enable_ha", [], {"timeout": "10"})
    # when
    consumers.cluster.cut_power(host)
    consumers.check_after(60)
    assert pool.call("VM.get_resident_on", consumers.web) == consumers.hosts[1]
    consumers.cluster.restore_power(host)
    consumers.check_after(30)


def test_a_guest_that_outlives_its_agent_is_billed_throughout(consumers: Consumers) -> None:
    host = consumers.cluster.hosts[0]
    consumers.step("VM.start_on", consumers.web, consumers.hosts[0], False, False)
    consumers.cluster.kill_agent(host)
    consumers.pool.wait(60)
    consumers.cluster.start_agent(host)
    consumers.check_after(60)
    assert consumers.pool.call("VM.get_power_state", consumers.web) == "Running"


def test_an_outage_of_the_whole_pool_is_not_billed(consumers: Consumers) -> None:
    pool, cluster = consumers.pool, consumers.cluster
    for vm, host in zip((consumers.web, consumers.db), consumers.hosts, strict=True):
        consumers.step("VM.start_on", vm, host, False, False)
    pool.call("VM.set_name_label", consumers.web, "the last event")
    cluster.kill_master(cluster.masters[0])
    for host in cluster.hosts:
        cluster.cut_power(host)
    pool.wait(300)
    # when: one host boots with the master, and the other one later
    pool.loop.call_soon(cluster.start_master, cluster.masters[0])
    for host in cluster.hosts:
        host.machine = replace(host.machine, boot_time_s=int(consumers.wall_time()) - 5)
        cluster.restore_power(host)
        consumers.check_after(60)


@pytest.mark.parametrize("hours", [-5, 5])
def test_a_clock_step_is_not_billed(consumers: Consumers, hours: int) -> None:
    consumers.step("VM.start", consumers.web, False, False)
    consumers.cluster.masters[0].skew += timedelta(hours=hours)
    consumers.check_after(PHASE_S)
    consumers.step("VM.hard_shutdown", consumers.web)
