"""The pool stores the RTC offset that a guest sets, and never shifts it."""

from datetime import UTC, datetime

import pytest

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.hardware.rtc import platform_at_boot
from shared.protocol.messages import RtcOffsetSeen, StartDomain
from shared.xenapi.refs import VmRef
from tests.support.facts import HOST_2, VM, VM_UUID, a_pool, running
from tests.support.spec import Example, given

WINTER = datetime(2027, 1, 15, tzinfo=UTC)
SUMMER = datetime(2027, 7, 15, tzinfo=UTC)


def a_guest(zone: str = "Europe/Berlin", **platform: str) -> Example:
    example = given(*a_pool(2), *running(platform=platform))
    return example.when_called("pool.set_time_zone", example.pool.record.ref, zone).then_apply()


def seen(offset_s: int, incarnation: int = 1) -> RtcOffsetSeen:
    return RtcOffsetSeen(vm_uuid=VM_UUID, incarnation=incarnation, offset_s=offset_s)


def offset_at(example: Example, moment: datetime, vm: VmRef = VM) -> str | None:
    return platform_at_boot(example.pool, example.vm(vm).config, moment).get("timeoffset")


def offset_after_failover(example: Example) -> str:
    example.when_lost().then_apply()
    example.when_called("VM.power_state_reset", VM).then_apply()
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_apply()
    ((_, command),) = plan_commands(example.pool, example.pool.operations)
    assert isinstance(command.action, StartDomain)
    return command.action.config.platform["timeoffset"]


def test_a_guest_whose_host_died_has_its_offset_on_another() -> None:
    assert offset_after_failover(a_guest().when_host_reports(seen(7_200)).then_apply()) == "7200"


def test_a_start_passes_the_offset_of_the_pools_zone() -> None:
    assert offset_after_failover(a_guest("Asia/Kolkata", localtime="true")) == "19800"


@pytest.mark.parametrize(
    ("measured_s", "stored"), [(7_198, "7200"), (-83, "-83"), (10**12, "999999999")]
)
def test_an_offset_is_rounded_limited_and_logged_once(measured_s: int, stored: str) -> None:
    example = a_guest().when_host_reports(seen(measured_s)).then_apply()
    assert example.vm().config.platform == {"timeoffset": stored}
    example.when_host_reports(seen(measured_s + 1)).then()


def test_a_guest_that_writes_utc_to_its_rtc_changes_nothing() -> None:
    a_guest().when_host_reports(seen(1)).then()


def test_an_offset_from_another_incarnation_or_host_is_ignored() -> None:
    a_guest().when_host_reports(seen(7_200, incarnation=0)).then()
    a_guest().when_host_reports(seen(7_200), number=2).then()


def test_the_clock_of_an_adopted_domain_gets_no_offset() -> None:
    hardware = {"hardware-xml": "<domain><clock offset='utc'/></domain>"}
    a_guest(**hardware).when_host_reports(seen(7_200)).then()


def test_a_local_rtc_follows_the_pools_zone_until_the_guest_sets_it() -> None:
    example = a_guest(localtime="true")
    assert (offset_at(example, WINTER), offset_at(example, SUMMER)) == ("3600", "7200")
    assert offset_at(a_guest(), SUMMER) is None


@pytest.mark.parametrize(("zone", "winter_s"), [("Europe/Berlin", 3_600), ("Europe/London", 0)])
def test_daylight_saving_time_shifts_the_rtc_only_once(zone: str, winter_s: int) -> None:
    """Windows shifts its RTC when the change occurs, or else at its next boot."""
    example = a_guest(zone, localtime="true").when_host_reports(seen(winter_s)).then_apply()
    assert offset_at(example, SUMMER) == str(winter_s)
    example.when_host_reports(seen(winter_s + 3_600)).then_apply()
    assert offset_at(example, SUMMER) == str(winter_s + 3_600)


def test_a_revert_restores_the_offset_that_belongs_to_the_disks() -> None:
    example = a_guest().when_host_reports(seen(3_600)).then_apply()
    example.when_called("VM.snapshot", VM, "winter", []).then_apply()
    (snapshot,) = (ref for ref, vm in example.pool.vms.items() if vm.is_a_snapshot)
    example.when_host_reports(seen(7_200)).then_apply()
    example.record([ev.VmHalted(vm=VM, reason="hard_shutdown")])
    example.when_called("VM.revert", snapshot).then_apply()
    assert offset_at(example, SUMMER) == "3600"
