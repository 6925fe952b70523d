"""Web UI tasks on three installed machines while the leader dies, and an update."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import XenAPI

from tests.e2e.lab.installed_pools import are_complete, become_a_pool, installs
from tests.e2e.lab.leader_changes import UPDATE_S_MAX, Pool, has_ended
from tests.e2e.lab.pools import START_S_MAX, live
from tests.support.browser import (
    CONNECTION_ERRORS,
    logged_in,
    needs_browser,
    region,
    running_browser,
)
from tests.support.input_devices import InputDevice, Keyboard, Mouse
from tests.support.jobs import jobs_of
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import NEXT_VERSION
from tests.support.page_tasks import (
    INSTALLED_CASES,
    SUBJECT,
    Steps,
    UiSession,
    finish,
    losing_leader,
)
from tests.support.pool import until
from tests.support.vms import vm_record

pytestmark = [*BOOTED, needs_browser]


@pytest.fixture(scope="module")
def pool(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pool]:
    folder = tmp_path_factory.mktemp("page")
    with clean_machines(folder, "page", 3, BootedMachine) as made:
        become_a_pool(made, installs(package))
        yield Pool(made)


@pytest.fixture
def vm(pool: Pool) -> str:
    """The only VM, which is halted; all hosts take VMs."""
    until(lambda: pool.calling(is_tidy), what="the previous test's changes are cleaned up")
    return str(pool.calling(lambda x: x.VM.create(vm_record(SUBJECT))))


def is_tidy(xenapi: Any) -> bool:
    """Return whether no VM is left; what is missing for that is done."""
    vms = [
        ref
        for ref, vm in xenapi.VM.get_all_records().items()
        if not vm["is_a_template"] and not vm["is_control_domain"]
    ]
    undo = [
        (xenapi.pool.disable_ha,),
        *((xenapi.host.enable, host) for host in xenapi.host.get_all()),
        *((call, vm) for vm in vms for call in (xenapi.VM.hard_shutdown, xenapi.VM.destroy)),
    ]
    for call, *parameters in undo:
        with suppress(XenAPI.Failure):
            call(*parameters)
    return not vms


# tests/e2e/cluster/test_web_ui_tasks.py has the other combinations.
@pytest.mark.parametrize(("task", "hand_of"), INSTALLED_CASES)
def test_a_task_completes_although_the_leader_dies_during_it(
    pool: Pool, vm: str, task: Callable[[UiSession], Steps], hand_of: Callable[[Any], InputDevice]
) -> None:
    place = Path("/srv") / f"{task.__name__}-{hand_of.__name__}"
    (pool.machines[0].shared / place.name).mkdir()
    server = f"https://{pool.leader().address}"
    names = tuple(machine.name for machine in pool.machines)
    with (
        running_browser() as browser,
        logged_in(
            browser, server, pool.target.user, pool.target.password, tolerated=CONNECTION_ERRORS
        ) as page,
    ):
        steps = task(UiSession(page, hand_of(page), pool.calling, vm, place, names))
        next(steps)
        with losing_leader(page):
            pool.leader().command(
                "systemctl", "kill", "--kill-who=main", "--signal=KILL", "vmpool-master"
            )
        is_done = finish(steps)
        until(lambda: pool.calling(is_done), what="the task is done")


def end_master(pool: Pool) -> None:
    """Kill the leader in the middle of a removal."""
    until(lambda: pool.calling(doing), what="the removal has started")
    pool.leader().command("systemctl", "kill", "--kill-who=main", "--signal=KILL", "vmpool-master")


def cut_power(pool: Pool) -> None:
    """Switch the leader's machine off before a removal has begun: without it no other master may leave."""
    leader = pool.leader()
    leader.stop()
    until(
        lambda: "all other masters have the complete event log" in pool.calling(doing),
        what="the next leader waits for the other masters",
    )
    leader.boot()


def doing(xenapi: Any) -> str:
    """Return what the removal of a machine does now."""
    (ejection,) = jobs_of(xenapi, "removal")
    return str(xenapi.task.get_name_description(ejection["task"]))


@pytest.mark.parametrize(("hand_of", "lose_leader"), [(Keyboard, cut_power), (Mouse, end_master)])
def test_a_machine_is_removed_in_the_web_ui_although_the_leader_dies_and_returns(
    pool: Pool,
    vm: str,
    package: Path,
    hand_of: Callable[[Any], InputDevice],
    lose_leader: Callable[[Pool], None],
) -> None:
    """All three are masters. One whose master is killed is itself the machine that leaves."""
    leader, case = pool.leader(), lose_leader.__name__
    leaving = leader if lose_leader is end_master else other_than(pool, leader)
    pool.calling(lambda x: x.VM.start_on(vm, host_of(x, leaving), False, False))
    if leaving is not leader:
        pool.calling(lambda x: x.pool.enable_ha([], {}))
    with (
        running_browser() as browser,
        logged_in(
            browser,
            f"https://{leader.address}",
            pool.target.user,
            pool.target.password,
            tolerated=CONNECTION_ERRORS,
        ) as page,
    ):
        hand = hand_of(page)
        hand.press(page.get_by_role("link", name=leaving.name, exact=True))
        hand.press(page.get_by_role("button", name="More"))
        hand.press(page.get_by_role("button", name="Remove…"))
        plan = region(page, f"Remove {leaving.name}")
        plan.get_by_text("No other machine can take over").wait_for()
        plan.get_by_text(SUBJECT).wait_for()
        picture(page, "before", case)
        hand.press(plan.get_by_role("button", name="Remove now"))
        region(page, f"Removing {leaving.name}").wait_for()
        lose_leader(pool)
        picture(page, "meanwhile", case)
        until(
            lambda: not pool.calling(lambda x: jobs_of(x, "removal")),
            what="the removal has finished",
            timeout_s=START_S_MAX,
        )
        done = page.get_by_role("dialog", name=f"Removed {leaving.name}")
        done.get_by_text("apt-get purge vmpool").wait_for()
        picture(page, "afterwards", case)
    assert pool.calling(lambda x: x.host.get_by_name_label(leaving.name)) == []
    assert pool.calling(lambda x: x.VM.get_power_state(vm)) == "Running"
    rejoin_machine(pool, leaving, package)


def rejoin_machine(pool: Pool, leaving: BootedMachine, package: Path) -> None:
    """Rejoin a machine that was removed, and wait until the pool is in its previous state."""
    leaving.purge()
    leaving.install(package)
    leaving.vmpool("pool", "join", new_token(pool, leaving), "--bridge")
    until(
        lambda: are_complete(pool.machines),
        what="the event log has three replicas",
        timeout_s=START_S_MAX,
    )
    until(
        lambda: live(pool.machines) == len(pool.machines),
        what="all hosts are live",
        timeout_s=START_S_MAX,
    )


def picture(page: Any, moment: str, case: str) -> None:
    """Save a screenshot for manual inspection, if VMPOOL_PICTURES names a directory."""
    if folder := os.environ.get("VMPOOL_PICTURES"):
        page.screenshot(path=f"{folder}/{case}-{moment}.png")


def other_than(pool: Pool, machine: BootedMachine) -> BootedMachine:
    return next(each for each in pool.machines if each is not machine)


def new_token(pool: Pool, machine: BootedMachine) -> str:
    """Return what lets the machine join: until there are three masters, only one of the others gives that."""
    others = [each for each in pool.machines if each is not machine]
    (told,) = [done.stdout for each in others if not (done := each.run("pool", "token")).returncode]
    return told.split()[-1]


def host_of(xenapi: Any, machine: BootedMachine) -> str:
    (host,) = xenapi.host.get_by_name_label(machine.name)
    return str(host)


def test_all_machines_are_updated_from_the_web_ui(pool: Pool, vm: str, next_package: Path) -> None:
    pool.calling(lambda x: x.VM.start(vm, False, False))
    server = f"https://{pool.leader().address}"
    with (
        running_browser() as browser,
        logged_in(
            browser, server, pool.target.user, pool.target.password, tolerated=CONNECTION_ERRORS
        ) as page,
    ):
        page.get_by_role("link", name="Pool", exact=True).click()
        software = region(page, "Software")
        software.get_by_role("button", name="Update all machines").click()
        software.get_by_label("Update packages").set_input_files(next_package)
        software.get_by_role("button", name="Start update").click()
        software.get_by_role("button", name="Cancel update").wait_for()

        until(
            lambda: pool.calling(has_ended),
            what="the update has ended",
            timeout_s=UPDATE_S_MAX,
        )

        software.get_by_role("button", name="Update all machines").wait_for()
        versions = software.get_by_role("listitem").get_by_text(NEXT_VERSION)
        until(
            lambda: versions.count() == len(pool.machines),
            what="the web UI shows the version of every machine",
        )
    hosts = pool.calling(lambda x: x.host.get_all_records()).values()
    assert {host["software_version"]["vmpool"] for host in hosts} == {NEXT_VERSION}
    assert pool.calling(lambda x: x.VM.get_power_state(vm)) == "Running"
