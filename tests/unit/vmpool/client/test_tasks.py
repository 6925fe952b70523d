"""The wait for a task outlasts the token of its events."""

from collections.abc import Iterator

import pytest

from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient
from vmpool.client.errors import NotFound
from vmpool.client.tasks import wait_for_task


@pytest.fixture
def client() -> Iterator[SimulatedClient]:
    with two_teams() as teams:
        yield SimulatedClient(teams)


def wait_across_rewind(client: SimulatedClient, last_call: str, *parameters: str) -> str:
    """Wait for a task. Meanwhile, the log is declared rewound, and the task gets `last_call`."""
    task, polls = client.call("task.create", "work", ""), []

    def on_poll() -> None:
        polls.append(task)
        assert len(polls) < 4, "the wait does not end"
        if len(polls) == 1:
            client.call(last_call, task, *parameters)
            client.call("pool.declare_rewound")
            client.restart_leader()

    return wait_for_task(client, task, lambda *_: None, on_poll=on_poll).task


def test_a_result_arrives_after_the_events_were_lost(client: SimulatedClient) -> None:
    assert wait_across_rewind(client, "task.set_status", "success")


def test_a_task_that_has_vanished_with_the_events_ends_the_wait(client: SimulatedClient) -> None:
    with pytest.raises(NotFound, match="no longer exists"):
        wait_across_rewind(client, "task.destroy")
