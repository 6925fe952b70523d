"""Live migration with a disk between two real pools, while the processes involved die."""

import base64
import contextlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import libvirt
import pytest
import XenAPI

from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from tests.e2e.lab.guest_disks import END_S_MAX, SIZE, SPEED, fill
from tests.e2e.lab.tpm_state import secrets_of
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.http import short_directory
from tests.support.lab.guests import LabPool
from tests.support.pool import RunningPool, until

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(1_200),
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]


@pytest.fixture
def stages() -> Iterator[list[LabPool]]:
    """Two pools of one host each, which reach each other."""
    with contextlib.ExitStack() as stack:
        consoles = stack.enter_context(short_directory())
        yield [_stage(stack, name, consoles) for name in ("pool-a", "pool-b")]


def _stage(stack: contextlib.ExitStack, name: str, consoles: Path) -> LabPool:
    folder = stack.enter_context(short_directory())
    pool = RunningPool(folder / "pool", hosts=1, hypervisor="lab", name=name)
    # Each pool writes console logs to its own directory. Both are the same directory here, so all
    # output of a guest is in one file.
    own = pool.data / "lab/shared/consoles"
    own.parent.mkdir(parents=True)
    own.symlink_to(consoles)

    def down() -> None:
        pool.kill_all()
        with contextlib.suppress(LabUnavailable):
            Lab.open(pool.data / "lab").down()

    stack.callback(down)
    pool.start()
    stage = LabPool(pool, stack.enter_context(pool.session()))
    bridge = stage.lab.network.bridge
    Path(f"/proc/sys/net/ipv4/conf/{bridge}/forwarding").write_text("1")
    return stage


def cancelled(here: LabPool, _there: LabPool, task: str) -> None:
    here.api.task.cancel(task)


def lost_the_master_here(here: LabPool, _there: LabPool, _task: str) -> None:
    here.pool.kill("master")


def lost_the_master_there(_here: LabPool, there: LabPool, _task: str) -> None:
    there.pool.kill("master")


def lost_the_agent_here(here: LabPool, _there: LabPool, _task: str) -> None:
    here.pool.kill("host1")


def lost_libvirtd_there(_here: LabPool, there: LabPool, _task: str) -> None:
    (host,) = there.lab.hosts
    there.lab.kill_libvirtd(host)
    there.lab.start_host(host)


Fate = Callable[[LabPool, LabPool, str], None]
FATES: Final[tuple[tuple[Fate, str], ...]] = (
    (cancelled, "cancelled"),
    (lost_the_master_there, "success"),
    (lost_libvirtd_there, "failure"),
    (lost_the_agent_here, "success"),
    (lost_the_master_here, "success"),
)


def test_a_guest_runs_in_one_pool_whichever_process_dies_during_its_migration(
    stages: list[LabPool],
) -> None:
    here, there = stages
    guest = here.guest("traveller")
    disk = a_disk(here.api, here.sr, virtual_size=str(SIZE))
    fill(here.disks / here.api.VDI.get_location(disk))
    plugged(here.api, guest.vm, disk)
    record = {"device": "0", "MAC": "", "MTU": "1500", "other_config": {}}
    network = here.api.network.get_all()[0]
    here.api.VIF.create({"VM": guest.vm, "network": network, **record})
    here.api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"tick 2 ")

    vm, uuid = guest.vm, here.api.VM.get_uuid(guest.vm)
    for fate, expected in FATES:
        assert ended(here, there, vm, fate) == expected, fate.__name__
        if expected == "success":
            here, there = there, here
        vm = here.api.VM.get_by_uuid(uuid)
        assert here.api.VM.get_power_state(vm) == "Running"
        leaves_nothing(there, uuid)
        guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))
    here.api.VM.hard_shutdown(vm)


@pytest.mark.skipif(shutil.which("swtpm_setup") is None, reason="there is no swtpm")
def test_a_guest_keeps_its_tpm_in_another_pool_running_or_halted(stages: list[LabPool]) -> None:
    here, there = stages
    guest = here.guest("trusted")
    tpm = here.api.VTPM.create(guest.vm, False)
    here.api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"lab guest: TPM 2")
    guest.wait_for_output(r"tick 2 ")
    held = base64.b64decode(here.api.VTPM.get_contents(tpm))
    kept = f"storage/vtpm/{here.api.VM.get_uuid(guest.vm)}.*"
    assert [*here.disks.parent.glob(kept)]

    moved = send(here, there, guest.vm)
    guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")
    there.api.VM.hard_shutdown(moved)
    (tpm,) = there.api.VM.get_VTPMs(moved)
    brought = there.api.VTPM.get_contents(tpm)
    assert secrets_of(held) & secrets_of(base64.b64decode(brought)), "it is the same TPM"
    until(
        lambda: not [*here.disks.parent.glob(kept)],
        what="no disk files remain in the source pool",
    )

    back = send(there, here, moved)
    (tpm,) = here.api.VM.get_VTPMs(back)
    assert here.api.VTPM.get_contents(tpm) == brought
    before = len(guest.output)
    here.api.VM.start(back, False, False)
    guest.wait_for_output(r"lab guest: TPM 2", after=before)
    here.api.VM.hard_shutdown(back)


def send(here: LabPool, there: LabPool, vm: str) -> str:
    """Migrate a VM without disks and VIFs to the other pool, and return its reference there."""
    network = there.api.network.get_all()[0]
    dest = there.api.host.migrate_receive(there.api.host.get_all()[0], network, {})
    asked: tuple[Any, ...] = (vm, dest, True, {}, {}, {})
    until(lambda: is_possible(here.api, asked), what="the other pool can accept the VM")
    return str(here.api.VM.migrate_send(*asked))


def leaves_nothing(stage: LabPool, uuid: str) -> None:
    """The VM is not in this pool, and neither is its disk."""
    until(lambda: uuid not in uuids_in(stage), what="one pool has the VM")
    until(lambda: stage.api.SR.get_VDIs(stage.sr) == [], what="the other disk is deleted")


def uuids_in(stage: LabPool) -> list[str]:
    return [record["uuid"] for record in stage.api.VM.get_all_records().values()]


def is_possible(api: Any, asked: tuple[Any, ...]) -> bool:
    """Return whether the other pool would accept the VM now."""
    try:
        api.VM.assert_can_migrate(*asked)
    except XenAPI.Failure:
        return False
    return True


def ended(here: LabPool, there: LabPool, vm: str, fate: Fate) -> str:
    """Migrate the guest to the other pool, run `fate` meanwhile, and return the outcome."""
    source: Any = libvirt.open(here.lab.hosts[0].migrate_uri)
    source.lookupByUUIDString(here.api.VM.get_uuid(vm)).migrateSetMaxSpeed(SPEED)
    network = there.api.network.get_all()[0]
    dest = there.api.host.migrate_receive(there.api.host.get_all()[0], network, {})
    disks = [here.api.VBD.get_VDI(vbd) for vbd in here.api.VM.get_VBDs(vm)]
    vifs = dict.fromkeys(here.api.VM.get_VIFs(vm), network)
    moves = dict.fromkeys(disks, there.sr)
    asked: tuple[Any, ...] = (vm, dest, True, moves, vifs, {})
    # After a failure, the destination host may still have to discard the data that it received.
    until(lambda: is_possible(here.api, asked), what="the other pool can accept the VM")
    task = here.api.Async.VM.migrate_send(*asked)
    until(
        lambda: float(here.api.task.get_progress(task)) > 0,
        what="the disk is copied",
        timeout_s=END_S_MAX,
    )
    fate(here, there, task)

    for stage in (here, there):
        # A killed master is replaced only after its leadership has expired. The SDK then logs in
        # again automatically.
        with stage.pool.session_after_restart(END_S_MAX):
            pass
    until(
        lambda: here.api.task.get_status(task) not in {"pending", "cancelling"},
        what=f"it ends: {fate.__name__}",
        timeout_s=END_S_MAX,
    )
    return str(here.api.task.get_status(task))
