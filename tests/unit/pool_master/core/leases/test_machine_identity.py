"""Only the original machine may act as a host, across reboots; a disk clone may not."""

from typing import Final

import pytest

from pool_master.core.leases.machine_identity import decide_boot_accepted, identity_refusal
from pool_master.core.log.ha_events import HostBootAccepted
from shared.protocol.machine import Hardware, MachineIdentity
from shared.protocol.messages import OTHER_BOOT, OTHER_MACHINE, REPLACED, LeaseRequest
from tests.support.facts import HOST, a_pool, host_ref
from tests.support.spec import given

BOARD: Final = Hardware("board-1", ("aa:01", "aa:02"))
KNOWN: Final = MachineIdentity("boot-1", BOARD)
COPY: Final = MachineIdentity("boot-9", Hardware("board-9", ("aa:09",)))


def asks(
    machine: MachineIdentity,
    *,
    known: MachineIdentity = KNOWN,
    is_heard: bool = True,
    is_dead: bool = False,
) -> str:
    request = LeaseRequest(host="h", machine=machine)
    return identity_refusal(known, request, is_active=is_heard, is_dead=is_dead)


def test_within_a_boot_a_machine_stays_the_same_whatever_its_nics() -> None:
    assert asks(MachineIdentity("boot-1", Hardware("board-1", ("bb:07",)))) == ""


def test_a_new_boot_waits_until_the_previous_boot_stops_sending_heartbeats() -> None:
    assert asks(MachineIdentity("boot-2", BOARD)) == OTHER_BOOT
    assert asks(MachineIdentity("boot-2", BOARD), is_heard=False) == ""


def test_a_clone_gets_no_lease_even_while_the_host_is_unreachable() -> None:
    assert asks(COPY) == OTHER_MACHINE
    assert asks(COPY, is_heard=False, is_dead=True) == OTHER_MACHINE


def test_a_self_declared_clone_gets_no_lease_even_if_the_hosts_machine_is_unknown() -> None:
    request = LeaseRequest(host="h", machine=COPY, is_copy=True)
    assert (
        identity_refusal(MachineIdentity(), request, is_active=False, is_dead=True) == OTHER_MACHINE
    )


def test_a_confirmed_replacement_waits_until_the_old_guests_have_stopped() -> None:
    confirmed = MachineIdentity("boot-9", COPY.hardware, confirmed_s=1_000)
    assert asks(confirmed, is_heard=False) == OTHER_BOOT
    assert asks(confirmed, is_heard=False, is_dead=True) == ""
    assert asks(KNOWN, known=confirmed, is_heard=False, is_dead=True) == OTHER_MACHINE


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        (Hardware("board-1", ("aa:02", "bb:07")), True),  # a card was exchanged
        (Hardware("board-1", ("bb:07",)), False),  # cheap boards of a kind have one number
        (Hardware("board-9", ("aa:01", "aa:02")), False),
        (Hardware("board-1"), True),  # its cards were not there yet
        (Hardware(), True),  # of an agent that does not tell
    ],
)
def test_machines_are_distinguished_by_board_and_nics(other: Hardware, *, is_same: bool) -> None:
    assert BOARD.is_same(other) is is_same
    assert other.is_same(BOARD) is is_same


def test_a_machine_with_frozen_guests_is_not_accepted_after_its_clone_has_acted_as_the_host() -> (
    None
):
    request = LeaseRequest(host="h", machine=KNOWN, has_frozen_guests=True)
    assert identity_refusal(KNOWN, request, is_active=False, is_dead=True) == ""
    assert (
        identity_refusal(MachineIdentity("boot-2", BOARD), request, is_active=False, is_dead=True)
        == REPLACED
    )


def test_a_reboot_that_a_restored_log_lacks_does_not_make_the_host_kill_its_guests() -> None:
    rebooted = LeaseRequest(host="h", machine=MachineIdentity("2", BOARD), has_frozen_guests=True)
    assert identity_refusal(KNOWN, rebooted, is_active=False, is_dead=False, is_restored=True) == ""


def test_only_a_new_boot_of_a_known_host_is_recorded() -> None:
    pool = given(*a_pool(), HostBootAccepted(host=HOST, machine=KNOWN)).pool
    assert decide_boot_accepted(pool, HOST, COPY) == [HostBootAccepted(host=HOST, machine=COPY)]
    assert (
        decide_boot_accepted(pool, HOST, KNOWN)
        == decide_boot_accepted(pool, host_ref(9), COPY)
        == []
    )
