"""A missing optional dependency is reported with installation instructions."""

import asyncio
import sys
from pathlib import Path

import pytest

from host_agent.config import AgentConfig
from host_agent.shell.hypervisors import choose_backends
from shared.process import event_loop
from shared.process.config import ConfigError
from vmpool.cli.up.options import UpError, UpOptions, validate_options


async def needing_what_is_not_there() -> None:
    await asyncio.sleep(0)
    raise ModuleNotFoundError("No module named 'libvirt'")


def test_a_service_exits_with_an_error_that_names_a_missing_module() -> None:
    """It was begun again on another event loop, and ended with "cannot reuse already awaited coroutine"."""
    with pytest.raises(ModuleNotFoundError, match="libvirt"):
        event_loop.run(needing_what_is_not_there())


def test_real_guests_need_libvirts_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "libvirt", None)
    how = r"pip install 'vmpool\[libvirt\]'"
    with pytest.raises(ConfigError, match=how):
        choose_backends(
            AgentConfig(pool="a", nats_urls=("nats://a",), hypervisor_uri="qemu:///system")
        )
    options = UpOptions(
        hosts=1,
        hypervisor="lab",
        data=tmp_path,
        listen="127.0.0.1:0",
        user="root",
        password_file=None,
        ready_file=None,
    )
    with pytest.raises(UpError, match=how):
        validate_options(options)
