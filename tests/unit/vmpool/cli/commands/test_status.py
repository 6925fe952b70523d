"""The problems that `vmpool status` reports."""

from typing import Any

from tests.unit.vmpool.cli.xe.fake_pool import FakePool
from vmpool.cli.commands.status import read_failing_masters


class PoolOfMasters(FakePool):
    """Two of whose three masters have failed."""

    def call(self, method: str, *_parameters: Any) -> Any:
        """Answer for `pool.get_masters` alone."""
        assert method == "pool.get_masters"
        silent = {"error": "it does not respond"}
        return {"n1": {"error": ""}, "n2": silent, "n3": silent}


def test_a_master_that_was_taken_out_of_the_pool_has_not_failed() -> None:
    """Its machine needs no repair. Another machine must join instead."""
    machines = {"1": {"name": "n1"}, "2": {"name": "n2"}}
    found = read_failing_masters(PoolOfMasters(), machines)
    assert found == ({"n2": "it does not respond"}, ("n3",))
    assert read_failing_masters(PoolOfMasters(), {})[1] == (), "who belongs to it is not known"
