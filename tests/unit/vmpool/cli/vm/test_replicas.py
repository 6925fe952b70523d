"""Failover of a protected VM to its replica, when both the pool and the user start it."""

from typing import Any, cast

import pytest

from vmpool.cli.vm.replicas import start_unless_running
from vmpool.client.errors import ApiError
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient


class Refusing:
    """A pool that starts nothing."""

    def __init__(self, power_state: str) -> None:
        self.power_state = power_state

    def call(self, method: str, *_: Any) -> str:
        if method == "VM.get_power_state":
            return self.power_state
        raise ApiError(["VM_BAD_POWER_STATE"])


def test_a_vm_that_the_pool_has_started_meanwhile_is_started() -> None:
    running, halted = (cast("PoolClient", Refusing(state)) for state in ("Running", "Halted"))
    terminal = Terminal(is_json=True)
    assert start_unless_running(running, terminal, "VM", "db") is None
    with pytest.raises(ApiError):
        start_unless_running(halted, terminal, "VM", "db")
