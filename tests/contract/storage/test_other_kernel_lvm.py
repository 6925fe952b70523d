"""Runs the LVM tests under a distribution's kernel, which has a device mapper."""

from tests.contract.storage.other_kernel import MARKS, assert_pass_under_linux

pytestmark = MARKS


def test_the_lvm_driver_on_a_loop_device() -> None:
    # The cases with a loop device for each volume need no other kernel, and run directly.
    cases = "(local or shared or runbook) and not iSCSI"
    tests = f"test_lvm.py test_lvm_runbook.py -m nightly -k '{cases}'"
    assert_pass_under_linux("loop dm-mod", tests, cpu=1)
