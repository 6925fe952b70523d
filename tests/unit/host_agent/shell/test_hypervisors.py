"""The hypervisor that an agent's configuration names."""

import time
from pathlib import Path

import pytest

from host_agent.__main__ import watchdog_of
from host_agent.config import AgentConfig
from host_agent.shell.hypervisors import choose_backends
from shared.process.config import ConfigError
from shared.protocol.messages import MigrateDomain
from tests.support.agents import SHUTDOWN_IGNORING_DOMAIN, VM


def config(uri: str) -> AgentConfig:
    return AgentConfig(pool="p", nats_urls=("nats://n",), hypervisor_uri=uri)


@pytest.mark.parametrize("options", ["", "?migrate_s=1", "?host=a&migrate_s=soon"])
def test_an_incomplete_simulated_uri_is_refused(tmp_path: Path, options: str) -> None:
    with pytest.raises(ConfigError, match="expected simulated:DIRECTORY"):
        choose_backends(config(f"simulated:{tmp_path}{options}"))


async def test_simulated_migrations_take_the_configured_time(tmp_path: Path) -> None:
    source, _ = (
        choose_backends(config(f"simulated:{tmp_path}?host={x}&migrate_s=1")) for x in "ab"
    )
    await source.hypervisor.start(SHUTDOWN_IGNORING_DOMAIN, paused=False)
    began = time.monotonic()
    there = MigrateDomain(destination_host="b", destination_uri="simulated://b", migrate_uri="")
    await source.hypervisor.migrate(VM, SHUTDOWN_IGNORING_DOMAIN.incarnation, there)
    assert time.monotonic() - began >= 1.0


@pytest.mark.libvirt
@pytest.mark.parametrize(("uri", "can_kill"), [("qemu:///system", True), ("xen:///system", False)])
def test_a_host_has_a_watchdog_only_where_that_can_kill_its_guests(
    uri: str, can_kill: bool
) -> None:
    """The leader starts a lost host's VMs elsewhere because its watchdog has killed them (I12)."""
    named = config(uri)
    assert watchdog_of(named, choose_backends(named).watchdog_targets).is_enabled is can_kill
