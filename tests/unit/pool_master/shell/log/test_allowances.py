"""What one user may write to the log."""

import pytest

from pool_master.core.log import events as ev
from pool_master.shell.log.allowances import AT_ONCE_BYTES, Allowances
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import OperationNotAllowed
from tests.support.facts import accepted, vm_created

BOB = ev.Actor(ev.ActorKind.USER, "bob", address="192.0.2.9")
CAROL = ev.Actor(ev.ActorKind.USER, "carol", address="192.0.2.9")
ROOT = ev.Actor(ev.ActorKind.USER, "root")


def test_who_has_written_too_much_waits_and_can_still_stop_a_vm() -> None:
    allowances, made = Allowances(), [vm_created()]
    half = AT_ONCE_BYTES // 2
    allowances.take(BOB, made, half, 0.0)
    allowances.take(BOB, made, half, 0.0)
    with pytest.raises(OperationNotAllowed, match="bob has written 64 MiB"):
        allowances.take(BOB, made, 1, 0.0)

    stopping = [accepted(VmOperation.HARD_SHUTDOWN)]
    allowances.take(BOB, stopping, AT_ONCE_BYTES, 0.0)
    with pytest.raises(OperationNotAllowed):
        allowances.take(BOB, stopping, 1, 0.0)
    allowances.take(BOB, [], 0, 0.0)
    for other in (CAROL, ROOT, ROOT, ROOT):
        allowances.take(other, made, AT_ONCE_BYTES, 0.0)

    with pytest.raises(OperationNotAllowed):
        allowances.take(BOB, made, half, 1_700.0)
    allowances.take(BOB, made, half, 1_801.0)


def test_all_spellings_of_a_directory_user_share_one_allowance() -> None:
    allowances = Allowances()
    allowances.take(BOB, [vm_created()], AT_ONCE_BYTES, 0.0)
    respelled = ev.Actor(ev.ActorKind.USER, "Bob ", address=BOB.address)
    with pytest.raises(OperationNotAllowed):
        allowances.take(respelled, [vm_created()], 1, 0.0)


def test_a_long_rest_gives_no_more_than_is_allowed_at_once() -> None:
    allowances = Allowances()
    allowances.take(BOB, [vm_created()], 1, 0.0)
    with pytest.raises(OperationNotAllowed):
        allowances.take(BOB, [vm_created()], AT_ONCE_BYTES + 1, 1e9)
