"""Protected VMs recover although a live host's libvirtd hangs or is down.

See docs/design/host-health.md#a-hung-libvirtd.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest
import XenAPI

from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from deploy.lab.processes import command_of
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.support.cli import vmpool
from tests.support.http import short_directory
from tests.support.lab.guests import Guest, LabPool
from tests.support.lab.networks import own_network
from tests.support.pool import running_pool, until

pytestmark = NIGHTLY_WITH_REAL_GUESTS
RECOVERY_TIMEOUT_S: Final = 180.0
# A libvirt hook that stops libvirtd once, after it has received a start and before it runs QEMU.
STOP_DURING_START: Final = """#!/bin/sh
[ "$2" = start ] && mkdir /run/stopped 2>/dev/null && kill -STOP $PPID
exit 0
"""


@pytest.fixture
def stage() -> Iterator[LabPool]:
    """A pool of three real hosts with HA, for one test."""
    name = own_network("stuck").name
    with short_directory() as directory:
        try:
            with (
                running_pool(directory, hypervisor="lab", name=name) as pool,
                pool.session() as api,
            ):
                api.pool.enable_ha([], {"timeout": str(TIMEOUT_S_MIN)})
                yield LabPool(pool, api)
        finally:
            with suppress(LabUnavailable):
                Lab.open(directory / "pool/lab").down()


def started(stage: LabPool, name: str, host: str, **fields: object) -> Guest:
    guest = stage.guest(name, ha_restart_priority="restart", **fields)
    stage.api.VM.start_on(guest.vm, stage.hosts[host], False, False)
    guest.wait_for_output("tick 2 ")
    return guest


def processes_of(stage: LabPool, guest: Guest, number: int) -> list[int]:
    uuid, processes = (
        stage.api.VM.get_uuid(guest.vm),
        stage.lab.processes_on(stage.lab.hosts[number - 1]),
    )
    return [pid for pid in processes if uuid in command_of(pid)]


def wait_until_running(stage: LabPool, guest: Guest, *hosts: str) -> None:
    wanted = [stage.hosts[host] for host in hosts]
    until(
        lambda: stage.api.VM.get_resident_on(guest.vm) in wanted,
        what=f"the VM runs on one of {hosts}",
        timeout_s=RECOVERY_TIMEOUT_S,
    )


@pytest.mark.parametrize("fault", ["hangs", "is down"])
def test_protected_vms_recover_beside_a_broken_libvirtd(stage: LabPool, fault: str) -> None:
    api, lab = stage.api, stage.lab
    failing, broken, _ = lab.hosts
    stranded = [started(stage, name, "host1", affinity=stage.hosts["host2"]) for name in "ab"]
    restarts = {"actions_after_crash": "restart", "platform": {"crash-backoff": "true"}}
    dying, bystander = started(stage, "web", "host2", **restarts), started(stage, "db", "host2")
    doomed = started(stage, "doomed", "host2")

    if fault == "hangs":
        lab.signal_libvirtd(broken, signal.SIGSTOP)
    else:
        lab.kill_libvirtd(broken)
    (pid,) = processes_of(stage, dying, 2)
    os.kill(pid, signal.SIGKILL)
    lab.partition_host(failing)

    api.VM.hard_shutdown(doomed.vm)
    assert processes_of(stage, doomed, 2) == []
    for guest in (*stranded, dying):
        wait_until_running(stage, guest, "host3")
    alerts = [(x["name"], x["body"]) for x in api.message.get_all_records().values()]
    assert any(name == "HOST_DEGRADED" and "host2" in body for name, body in alerts), alerts
    assert any(name == "VM_CRASHED" for name, _ in alerts), alerts

    if fault == "is down":
        vmpool(stage.pool, "host", "recover", "host2")
    # The agent restarts a hung libvirtd automatically, and the pause waits for that.
    api.VM.pause(bystander.vm)
    assert bystander.ticks() == sorted(bystander.ticks()), "the guest was restarted"
    assert [processes_of(stage, guest, 2) for guest in (*stranded, dying)] == [[], [], []]
    lab.heal_host(failing)


def test_a_start_that_libvirtd_has_received_ends_only_with_that_libvirtd(stage: LabPool) -> None:
    api, host = stage.api, stage.lab.hosts[0]
    hook = Path(host.directory / "etc/hooks/qemu")
    hook.parent.mkdir(exist_ok=True)
    hook.write_text(STOP_DURING_START)
    hook.chmod(0o755)
    vmpool(stage.pool, "host", "recover", "host1")  # libvirtd finds its hooks when it starts.
    guest = stage.guest("web", ha_restart_priority="restart")

    task = api.Async.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    until(lambda: api.task.get_status(task) == "cancelling", what="the pool cancels the start")
    clock = started(stage, "clock", "host2")
    clock.wait_for_output("tick 60 ")  # Longer than two of the agent's rounds.
    assert api.task.get_status(task) == "cancelling"
    for method, argument in (
        (api.task.cancel, task),
        (api.VM.hard_shutdown, guest.vm),
        (api.VM.power_state_reset, guest.vm),
        (api.host.declare_dead, stage.hosts["host1"]),
    ):
        with pytest.raises(XenAPI.Failure, match="vmpool host recover host1"):
            method(argument)

    vmpool(stage.pool, "host", "recover", "host1")
    wait_until_running(stage, guest, "host1", "host2", "host3")
    guest.wait_for_output("tick 2 ")
    assert sum(len(processes_of(stage, guest, number)) for number in (1, 2, 3)) == 1
    assert (
        "The host was fenced"
        in vmpool(stage.pool, "host", "recover", "host2", "--fence", "-y").stdout
    )
    wait_until_running(stage, clock, "host1", "host3")
