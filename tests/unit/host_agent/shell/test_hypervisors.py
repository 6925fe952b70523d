"""The hypervisor that an agent's configuration names."""

import time
from pathlib import Path

import pytest

from host_agent.config import AgentConfig, _validate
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


@pytest.mark.parametrize("uri", ["xen:///system", "xen+tls://n1/"])
def test_a_xen_host_is_refused(uri: str) -> None:
    """A Xen guest would see the qcow2 container as its disk, and a write would destroy it."""
    with pytest.raises(ConfigError, match=r"not with Xen.*Use qemu:///system"):
        _validate(config(uri))
