"""Sleep, clean shutdown and hot-plug slots with real Linux guests on real hosts."""

import json
import subprocess
from typing import Any, Final

import pytest
import XenAPI

from host_agent.shell.commands.lifecycle import AGENT_GRACE_PERIOD_S
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.guests import MIB, Guest, LabPool
from tests.support.pool import until

pytestmark = NIGHTLY_WITH_REAL_GUESTS

WAIT_S: Final = 120.0
# `lab-sleep-soon` takes effect after 5 s, or later on a busy machine.
SLEEP_DELAY_S: Final = 8.0
MEMORY: Final = {
    f"memory_{kind}_{end}": str(256 * MIB)
    for kind in ("static", "dynamic")
    for end in ("min", "max")
}


def virsh(stage: LabPool, guest: Guest, verb: str, *arguments: str) -> str:
    """Run a virsh command for the guest on its host, and return the output."""
    name = stage.api.host.get_name_label(stage.api.VM.get_resident_on(guest.vm))
    host = next(host for host in stage.lab.hosts if host.name == name)
    argv = stage.lab.argv_in(host, ["virsh", verb, stage.api.VM.get_uuid(guest.vm), *arguments])
    return subprocess.run(argv, check=False, capture_output=True, text=True).stdout


def command_agent(stage: LabPool, guest: Guest, command: str) -> None:
    request = json.dumps({"execute": command})
    until(
        lambda: "return" in virsh(stage, guest, "qemu-agent-command", request),
        what=f"the guest agent executes {command}",
        timeout_s=WAIT_S,
    )


def a_linux_guest(stage: LabPool, name: str, **fields: Any) -> Guest:
    guest = stage.guest(name, **stage.linux_fields("vmpool.agent=1"), **MEMORY, **fields)
    stage.api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    return guest


def a_new_vbd(stage: LabPool, guest: Guest) -> str:
    return plugged(stage.api, guest.vm, a_disk(stage.api, stage.sr))


def assert_continues(guest: Guest) -> None:
    """Wait for the next tick, and check that the guest has booted only once."""
    guest.wait_for_output(r"tick \d+ ", after=len(guest.output), timeout_s=WAIT_S)
    assert guest.ticks().count(1) == 1


def wait_until_silent(guest: Guest) -> None:
    """Wait until the guest, which ticks while it is awake, has printed nothing for a while."""
    lengths = [-1]

    def is_silent() -> bool:
        lengths.append(len(guest.output))
        return lengths[-1] == lengths[-2]

    until(is_silent, what="the guest sleeps", timeout_s=WAIT_S, interval_min_s=SLEEP_DELAY_S)


def test_each_operation_wakes_a_sleeping_guest(stage: LabPool) -> None:
    api = stage.api
    guest = a_linux_guest(stage, "sleepy", platform={"hardware-version": "2", "acpi_s3": "1"})
    vbd = a_new_vbd(stage, guest)

    def put_to_sleep() -> None:
        command_agent(stage, guest, "guest-ping")
        api.VM.send_trigger(guest.vm, "sleep")
        assert "pmsuspended" in virsh(stage, guest, "domstate")

    def suspend_and_resume() -> None:
        api.VM.suspend(guest.vm)
        api.VM.resume(guest.vm, False, False)

    for operation in (
        lambda: api.VBD.plug(vbd),
        lambda: api.VM.snapshot(guest.vm, "asleep", []),
        lambda: api.VBD.unplug(vbd),
        suspend_and_resume,
        lambda: api.host.evacuate(api.VM.get_resident_on(guest.vm)),
    ):
        put_to_sleep()
        operation()
        assert_continues(guest)
    assert "lab guest: frozen" in guest.output

    put_to_sleep()
    until(
        lambda: any(x["name"] == "VM_ASLEEP" for x in api.message.get_all_records().values()),
        what="the pool shows that the guest sleeps",
        timeout_s=WAIT_S,
    )
    api.VM.clean_shutdown(guest.vm)
    # Not earlier, because the failback would wake the guest.
    for host in stage.hosts.values():
        api.host.enable(host)


def test_a_guest_that_falls_asleep_while_libvirtd_is_down_can_be_woken(stage: LabPool) -> None:
    api, host = stage.api, stage.lab.hosts[0]
    guest = a_linux_guest(stage, "unnoticed", platform={"acpi_s3": "1"})
    command_agent(stage, guest, "lab-sleep-soon")
    stage.lab.kill_libvirtd(host)
    wait_until_silent(guest)
    stage.lab.start_host(host)
    until(
        lambda: api.VM.get_power_state(guest.vm) == "Paused",
        what="libvirt shows the guest as paused",
        timeout_s=WAIT_S,
    )

    api.VM.unpause(guest.vm)

    assert_continues(guest)
    assert "running" in virsh(stage, guest, "domstate")
    api.VM.hard_shutdown(guest.vm)


@pytest.mark.parametrize(
    ("behavior", "expected"),
    [
        ("guest-ping", ["shutdown request"]),
        ("lab-ignore-shutdown", ["shutdown request", "power button"]),
        ("lab-hang", ["power button"]),
    ],
)
def test_a_clean_shutdown_asks_the_guest_agent_and_falls_back_to_the_power_button(
    stage: LabPool, behavior: str, expected: list[str]
) -> None:
    guest = a_linux_guest(stage, behavior)
    command_agent(stage, guest, behavior)

    task = stage.api.Async.VM.clean_shutdown(guest.vm)

    until(
        lambda: stage.api.task.get_status(task) == "success",
        what="the guest has shut down",
        timeout_s=AGENT_GRACE_PERIOD_S + WAIT_S,
    )
    assert [x for x in ("shutdown request", "power button") if x in guest.output] == expected


@pytest.mark.parametrize(("firmware", "first"), [("uefi", 0), ("bios", 18)])
def test_a_disk_without_a_slot_is_attached_at_the_next_start(
    stage: LabPool, firmware: str, first: int
) -> None:
    api = stage.api
    fields = {"HVM_boot_params": {"firmware": firmware}, "platform": {"hardware-version": "2"}}
    guest = stage.guest(firmware, **stage.linux_fields(""), **MEMORY, **fields)
    vbds = [a_new_vbd(stage, guest) for _ in range(first)]
    api.VM.start(guest.vm, False, False)
    with pytest.raises(XenAPI.Failure) as refusal:  # noqa: PT012 - the number of slots varies
        for _ in range(20):
            vbds.append(a_new_vbd(stage, guest))
            api.VBD.plug(vbds[-1])
    assert refusal.value.details == ["VM_PCI_BUS_FULL", guest.vm]
    assert not api.VBD.get_currently_attached(vbds[-1])

    api.VM.hard_reboot(guest.vm)

    assert api.VBD.get_currently_attached(vbds[-1])
    guest.wait_for_output(rf"blocks=(vd\w+[, ]){{{len(vbds)}}}nics")
    api.VBD.plug(a_new_vbd(stage, guest))
    guest.wait_for_output(rf"blocks=(vd\w+[, ]){{{len(vbds) + 1}}}nics")
    api.VM.hard_shutdown(guest.vm)
