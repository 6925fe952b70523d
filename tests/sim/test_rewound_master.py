"""Masters start from older images of their disks, and nothing else looks like that (I61)."""

from collections.abc import Iterator
from functools import partial

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.shell.hosts.log_marks import RECENT_MARK_AGE_S_MAX, LogMarks
from pool_master.shell.log import follower
from shared.protocol.log_mark import LogMark
from shared.settings.ha_timeout import RECONNECT_MARGIN_S
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import VmRef
from tests.sim.rewinds import call, guests, rewinds, run, start_on, take_images
from vmpool.simulator.clients.client import Refused
from vmpool.simulator.faults.rewound_master import MasterImages
from vmpool.simulator.faults.schedule import FlakyLink, PowerCut
from vmpool.simulator.memory.broker import LinkFaults
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.runs.stepped import SteppedWorld
from vmpool.simulator.world.config import SimulationConfig

Patch = pytest.MonkeyPatch


@pytest.fixture
def world() -> Iterator[SteppedWorld]:
    with SteppedWorld(hosts=2, masters=1, vms=2) as created:
        yield created
        assert not created.problems()


def rewind(world: SteppedWorld, images: MasterImages) -> None:
    run(world, images.power_off, then_s=RECENT_MARK_AGE_S_MAX + 1.0)
    run(world, images.boot)


def isolate_second_host(world: SteppedWorld) -> None:
    """Cut host2 off from NATS until `end_faults`, and from its peer, whose promise blocks starts."""
    world.inject(FlakyLink(at=0.0, who="host2", loss=1.0, duplication=0.0, delay_s_max=0.0))
    world.cluster.isolated_peers.append("host2")
    world.cluster.heartbeats.is_available = False


def restart_master(world: SteppedWorld, *, down_s: float) -> None:
    """Restart the master, and return as soon as it leads."""
    cluster = world.cluster
    run(world, lambda: cluster.kill_master(cluster.masters[0]), then_s=down_s)
    run(world, lambda: cluster.start_master(cluster.masters[0]))
    while cluster.leader is None:
        world.wait(0.05)


def errors(world: SteppedWorld) -> list[tuple[str, ...]]:
    events = (x.event for x in world.checks.recorded)
    return [x.error_info for x in events if isinstance(x, ev.TaskFailed)]


def test_a_rewound_pool_adopts_its_guests_and_starts_new_incarnations(world: SteppedWorld) -> None:
    images = take_images(world)
    start_on(world, 0, 1)
    for _ in range(2):
        start_on(world, 1, 0)
        world.call("VM.hard_shutdown", 1)
        world.wait(3.0)
    before = guests(world)
    for host in world.cluster.hosts:
        run(world, partial(world.cluster.kill_agent, host))
    rewind(world, images)
    for host in world.cluster.hosts:
        run(world, partial(world.cluster.start_agent, host))
    world.wait(40.0)
    assert (guests(world), len(rewinds(world))) == (before, 1)
    assert world.checks.pool.vms[VmRef(world.vms[0])].power_state is PowerState.RUNNING
    start_on(world, 1, 0)
    assert len(guests(world)) == 2
    restart_master(world, down_s=1.0)
    world.wait(5.0)
    assert len(rewinds(world)) == 1


def test_memory_is_discarded_only_if_its_guest_has_run_in_the_lost_records(
    world: SteppedWorld,
) -> None:
    for vm in (0, 1):
        start_on(world, vm, 1)
        world.call("VM.suspend", vm)
    world.wait(5.0)
    images = take_images(world)
    for method, *values in (("VM.resume", False, False), ("VM.hard_shutdown",)):
        world.call(method, 0, *values)
        world.wait(5.0)
    rewind(world, images)
    world.wait(40.0)
    states = [world.checks.pool.vms[VmRef(ref)].power_state for ref in world.vms]
    assert states == [PowerState.HALTED, PowerState.SUSPENDED]


def test_a_machine_from_an_old_image_starts_nothing_before_the_other_host_has_spoken(
    world: SteppedWorld,
) -> None:
    images = take_images(world, host=0)
    start_on(world, 0, 1)
    isolate_second_host(world)
    rewind(world, images)
    while world.cluster.leader is None:
        world.wait(0.05)
    jobs = call(world, "task.get_jobs")
    start_on(world, 0, 0, then_s=RECONNECT_MARGIN_S - 2.0)
    assert not jobs.done(), "a job would prune backups by the old schedules"
    world.end_faults()
    world.wait(40.0)
    assert guests(world) == [("host2", 1)]
    assert [x[0] for x in errors(world)] == ["TASK_CANCELLED"]


@pytest.mark.parametrize("recent_max", [2_000, 1], ids=["recent record", "old record"])
def test_a_late_host_reveals_another_history(monkeypatch: Patch, recent_max: int) -> None:
    monkeypatch.setattr(follower, "RECENT_TAILS_MAX", recent_max)
    with SteppedWorld(hosts=2, masters=1, vms=2) as world:
        images = take_images(world, host=0)
        start_on(world, 0, 1)
        seen = world.checks.tail.position
        isolate_second_host(world)
        rewind(world, images)
        while world.checks.tail.position <= seen + 5:
            world.call("VM.set_name_label", 1, f"name {world.checks.tail.position}")
            world.wait(2.0)
        assert not rewinds(world)
        world.end_faults()
        world.wait(40.0)
        (evidence,) = rewinds(world)
        assert "host2" in evidence
        assert (guests(world), world.problems()) == ([("host2", 1)], [])


def test_a_command_is_evidence_even_if_no_lease_has_followed_it(
    world: SteppedWorld, monkeypatch: Patch
) -> None:
    images = take_images(world)
    with monkeypatch.context() as patch:
        patch.setattr(
            "pool_master.shell.hosts.link.HostLink._handle_lease_request", lambda *_: None
        )
        patch.setattr(LogMarks, "check", lambda *_: False)
        start_on(world, 0, 1, then_s=1.0)
        run(world, images.power_off)
    run(world, images.boot, then_s=40.0)
    assert len(rewinds(world)) == 1


def test_a_waiting_event_client_learns_that_its_objects_are_outdated(world: SteppedWorld) -> None:
    first = call(world, "event.from", ["pool"], "", 0.0)
    world.wait(1.0)
    waiting = call(world, "event.from", ["pool"], first.result()["token"], 30.0)
    world.wait(1.0)
    leader = world.cluster.leader
    assert leader is not None
    assert leader.master is not None
    leader.master.step_down = lambda _target: None  # type: ignore[method-assign,assignment]
    world.checks.is_rewind_unnoticed = True
    call(world, "pool.declare_rewound")
    world.wait(2.0)
    with pytest.raises(Refused, match="EVENTS_LOST"):
        waiting.result()


@pytest.mark.parametrize("forgery", [{"position": 10**6}, {"hash": b"other"}])
def test_a_forged_mark_is_ignored(world: SteppedWorld, forgery: dict[str, object]) -> None:
    agent = world.cluster.hosts[0].agent
    assert agent is not None
    journal = agent.lease._lease_journal
    assert isinstance(journal.log_mark, LogMark)
    journal.log_mark = replace(journal.log_mark, **forgery)
    world.wait(2.0)
    start_on(world, 0, 0)
    assert (guests(world), rewinds(world)) == ([("host1", 1)], [])


@pytest.mark.parametrize(
    ("down_s", "is_delayed"), [(1.0, False), (RECENT_MARK_AGE_S_MAX + 1.0, True)]
)
def test_only_after_a_long_outage_does_a_new_leader_wait_for_a_silent_host(
    world: SteppedWorld, *, down_s: float, is_delayed: bool
) -> None:
    world.inject(PowerCut(at=0.0, host=2))
    restart_master(world, down_s=down_s)
    start_on(world, 0, 0, then_s=RECONNECT_MARGIN_S - 2.0)
    assert bool(guests(world)) is not is_delayed
    world.wait(RECONNECT_MARGIN_S)
    assert (guests(world), rewinds(world)) == ([("host1", 1)], [])


def test_a_standby_from_an_old_image_catches_up() -> None:
    with SteppedWorld(hosts=2, masters=2, vms=1) as world:
        cluster, leader = world.cluster, world.cluster.leader
        assert leader is not None
        (standby,) = (x for x in cluster.masters if x is not leader)
        start_on(world, 0, 0)
        run(world, lambda: cluster.kill_master(standby, loses_records=5))
        run(world, lambda: cluster.start_master(standby))
        run(world, partial(cluster.kill_master, leader), then_s=15.0)
        assert cluster.leader is standby
        assert (guests(world), rewinds(world), world.problems()) == ([("host1", 1)], [], [])


def test_a_clone_that_gets_no_response_takes_no_command(world: SteppedWorld) -> None:
    cluster = world.cluster
    no_leases = LinkFaults(is_cut_up=True)
    cluster.broker.set_faults(no_leases, client="host1-copy", subject=cluster.topics.all_leases)
    clones = []
    run(world, lambda: clones.append(cluster.copy_machine(cluster.hosts[0], is_noticed=False)))
    world.wait(2.0)
    start_on(world, 0, 0)
    assert (clone := clones[0].agent) is not None
    assert not clone.lease.may_answer()
    assert clone._vm_queues is not None
    assert not clone._vm_queues.pending_count


def test_a_discarded_command_ends_its_task_and_its_advice_works(
    world: SteppedWorld, monkeypatch: Patch
) -> None:
    images = take_images(world)
    for _ in range(2):
        start_on(world, 0, 0)
        world.call("VM.hard_shutdown", 0)
        world.wait(3.0)
    monkeypatch.setattr(LogMarks, "_is_settled", lambda *_: True)
    rewind(world, images)
    world.wait(15.0)
    start_on(world, 0, 0)
    ((code, reason),) = errors(world)
    assert code == "OPERATION_NOT_ALLOWED"
    assert "later incarnation" in reason
    declared = call(world, "pool.declare_rewound")
    world.wait(40.0)
    declared.result()
    start_on(world, 0, 0)
    assert len(guests(world)) == 1


@pytest.mark.parametrize(
    "seed", [3, *(pytest.param(x, marks=pytest.mark.nightly) for x in (6, 10))]
)
def test_invariants_hold_across_a_rewind(seed: int) -> None:
    outcome = simulate(seed, SimulationConfig(restores_pool=True, rewinds_masters=True))
    assert not outcome.violations, str(outcome)
