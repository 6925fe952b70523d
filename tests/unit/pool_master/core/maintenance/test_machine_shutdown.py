"""Requests to shut down the machines that are not hosts."""

from pool_master.core.maintenance.machine_shutdown import CONFIRMATION_TIMEOUT_S
from tests.support.facts import HOST, HOST_2, POOL, a_pool, host_uuid
from tests.support.spec import Example, given

NO_REQUEST = "the machine has no current shutdown request; call pool.shutdown_machines again"
TIEBREAKER = host_uuid(9)
MACHINES = {host_uuid(1): {"name": "n1"}, TIEBREAKER: {"name": "pi"}}


def with_tiebreaker() -> Example:
    example = given(*a_pool(2)).when_called("pool.set_machines", POOL, MACHINES).then_apply()
    return example.when_called("host.disable", HOST).then_apply()


def requested() -> Example:
    example = with_tiebreaker().when_called("host.disable", HOST_2).then_apply()
    return example.when_called("pool.shutdown_machines").then_apply()


def test_no_machine_is_shut_down_while_a_host_is_in_service() -> None:
    with_tiebreaker().when_called("pool.shutdown_machines").then_refused("HOST_NOT_DISABLED")


def test_only_machines_without_a_host_get_a_request_and_can_confirm_it_once() -> None:
    example = requested()
    assert list(example.pool.record.machine_shutdowns) == [TIEBREAKER]

    example.when_called("pool.confirm_machine_shutdown", TIEBREAKER).then_apply()

    assert example.pool.record.machine_shutdowns == {}
    again = example.when_called("pool.confirm_machine_shutdown", TIEBREAKER)
    again.then_refused("OPERATION_NOT_ALLOWED", NO_REQUEST)


def test_a_machine_that_was_off_cannot_confirm_an_old_request() -> None:
    example = requested().after(CONFIRMATION_TIMEOUT_S + 2)
    late = example.when_called("pool.confirm_machine_shutdown", TIEBREAKER)
    late.then_refused("OPERATION_NOT_ALLOWED", NO_REQUEST)
