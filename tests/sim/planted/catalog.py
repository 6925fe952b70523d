"""The planted bugs, and the simulations that must detect them."""

import re
from dataclasses import dataclass
from typing import Final

import pytest

from tests.sim.planted import (
    agent_bugs,
    installation_bugs,
    master_bugs,
    replication_bugs,
    restore_bugs,
    san_bugs,
)
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import load_scenario
from vmpool.simulator.world.config import BASIC_FAULTS, SimulationConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class Bug:
    name: str
    seen_by: str | tuple[str, ...]
    first: int = 1
    within: int = 25
    kinds: tuple[str, ...] = BASIC_FAULTS
    scenario: str = ""
    is_protected: bool = False  # by high availability: hosts then end guests
    restores_pool: bool = False
    rewinds_masters: bool = False
    rolls_back_srs: bool = False
    installs_vms: bool = False


BUGS: Final = (
    Bug(
        name="uses_an_sr_without_checking_its_generation",
        seen_by="62 ",
        kinds=(),
        rolls_back_srs=True,
    ),
    Bug(name="trusts_the_disks_of_a_restored_log", seen_by="47 ", kinds=(), restores_pool=True),
    Bug(
        name="ignores_the_marks_of_hosts",
        seen_by=("1 ", "47 "),
        kinds=(),
        restores_pool=True,
        rewinds_masters=True,
    ),
    Bug(name="takes_old_marks_for_lost_records", seen_by="61 "),
    Bug(name="forgets_the_disks_of_an_installation", seen_by="55 ", kinds=(), installs_vms=True),
    Bug(name="collects_found_disks_as_garbage", seen_by="47 ", kinds=(), restores_pool=True),
    Bug(
        name="runs_commands_of_a_former_life",
        seen_by="1 ",
        scenario="start-of-a-former-life",
    ),
    Bug(name="starts_without_a_lease", seen_by="1 ", scenario="declared-dead-by-mistake"),
    Bug(name="forgets_what_it_has_done", seen_by="6 ", scenario="commands-come-again"),
    Bug(name="fences_too_late", seen_by="12 ", scenario="host-fences-itself-first"),
    Bug(name="sets_no_watchdog_deadline", seen_by="12 ", scenario="agent-freezes"),
    Bug(name="never_leaves_failsafe", seen_by=("liveness", "5")),
    Bug(name="takes_every_migration_for_done", seen_by="1 ", first=8, kinds=("migration-trouble",)),
    Bug(
        name="lets_guests_run_where_they_arrive",
        seen_by="1 ",
        scenario="migration-cut-after-arrival",
    ),
    Bug(
        name="lets_a_copy_run_whose_source_is_lost",
        seen_by="1 ",
        scenario="migration-cut-before-source-is-lost",
    ),
    Bug(name="gives_a_pci_device_to_two_guests", seen_by="45 ", first=3, kinds=("pci-devices",)),
    Bug(name="answers_before_it_appends", seen_by="2 ", first=2),
    Bug(name="appends_whatever_came_before", seen_by="3 ", first=41),
    Bug(
        name="takes_a_refused_record_for_written",
        seen_by=("3 ", "4 ", "internal error"),
        scenario="cut-off-leader-is-refused",
    ),
    Bug(
        name="trusts_a_stale_tail",
        seen_by="11 ",
        scenario="answer-dies-with-a-nats-server",
    ),
    Bug(
        name="takes_the_past_for_a_loss",
        seen_by="internal error",
        scenario="master-restarts-at-a-server-that-is-cut-off",
    ),
    Bug(name="stays_ahead_of_a_corrected_clock", seen_by="step 6 ", scenario="clock-an-hour-ahead"),
    Bug(name="lets_time_run_backwards", seen_by="3 ", first=3, kinds=("clock-jump",)),
    Bug(name="takes_snapshots_that_lack_something", seen_by=("4 ", "internal error"), first=24),
    Bug(
        name="begins_from_a_snapshot_without_what_came_after",
        seen_by=("4 ", "10 ", "internal error"),
        first=4,
        kinds=("master-stop", "master-crash"),
    ),
    Bug(name="declares_hosts_lost_too_early", seen_by="12 ", scenario="host-fences-itself-first"),
    Bug(name="resets_without_proof", seen_by=("1 ", "12 ")),
    Bug(name="sends_nothing_twice", seen_by="step", scenario="commands-and-reports-stall"),
    Bug(name="accepts_the_word_of_a_former_domain", seen_by=("1 ", "12 "), first=22),
    Bug(name="takes_reports_again", seen_by=("5", "liveness")),
    Bug(
        name="ends_a_task_with_every_answer",
        seen_by="5 Every operation ends exactly once:",
        first=6,
    ),
    Bug(
        name="commits_a_migration_before_it_has_arrived",
        seen_by="step",
        scenario="maintenance-by-migration",
    ),
    Bug(
        name="loses_waiting_calls_with_its_predecessor",
        seen_by="5",
        first=20,
        kinds=("master-crash", "master-stop"),
    ),
    Bug(name="keeps_stale_results", seen_by="44 "),
    Bug(name="leaks_reservations", seen_by="8 ", first=2),
    Bug(
        name="promises_memory_twice",
        seen_by="8 ",
        scenario="two-migrations-to-the-last-room",
    ),
    Bug(name="uses_an_incarnation_again", seen_by="6 "),
    Bug(name="lets_operations_meet", seen_by=("1 ", "5", "internal error"), first=9),
    Bug(name="advertises_as_if_at_rest", seen_by="7 "),
    Bug(name="tells_of_no_deletion", seen_by="10 "),
    Bug(name="gives_a_token_twice", seen_by="10 "),
    Bug(name="gives_a_token_too_new", seen_by="10 "),
    Bug(name="begins_without_writing_it_down", seen_by="14 ", within=3),
    Bug(name="counts_its_lease_from_the_answer", seen_by="12 ", within=3),
    Bug(name="kills_too_early", seen_by="13 ", within=5, is_protected=True),
    Bug(name="tells_every_event_twice", seen_by="15 ", within=3),
    Bug(name="takes_the_dead_for_powered_off", seen_by="16 ", within=5, kinds=("power-cut",)),
    Bug(name="tells_no_event_again", seen_by="5, 9", first=6, kinds=("events-lost",)),
    Bug(name="never_enters_failsafe", seen_by="13 ", scenario="everybody-loses-the-network"),
    Bug(name="breaks_its_promise", seen_by="1 ", scenario="declared-dead-by-mistake"),
    Bug(
        name="keeps_guests_that_were_given_up",
        seen_by="step",
        scenario="only-host-was-declared-dead",
    ),
    Bug(name="gives_a_disk_to_two_guests", seen_by="17 ", first=5, within=10, kinds=("disks",)),
    Bug(
        name="boots_from_half_an_import",
        seen_by="17 ",
        first=14,
        within=15,
        kinds=("disk-transfers", "transfer-trouble"),
    ),
    Bug(name="leaves_disks_behind", seen_by="5, 9", within=5, kinds=("disks",)),
    Bug(
        name="never_looks_at_what_lost_hosts_left",
        seen_by="step",
        scenario="disk-made-by-a-lost-host",
    ),
    Bug(
        name="lets_a_resumed_guest_run_at_once",
        seen_by="17 ",
        scenario="resume-dies-with-its-host",
    ),
    Bug(
        name="prefers_a_copy_to_a_host_that_returns",
        seen_by="25 ",
        first=20,
        kinds=("copies", "guest-acts"),
        is_protected=True,
    ),
    Bug(
        name="takes_a_disk_for_copied_that_is_not",
        seen_by="25 ",
        first=22,
        kinds=("copies",),
        is_protected=True,
    ),
    Bug(
        name="says_that_nothing_is_lost",
        seen_by="26 ",
        first=22,
        kinds=("copies",),
        is_protected=True,
    ),
    Bug(
        name="tidies_up_what_a_lost_host_had",
        seen_by="27 ",
        first=22,
        kinds=("copies",),
        is_protected=True,
    ),
    Bug(name="waits_for_no_fence", seen_by="12 ", scenario="host-fences-itself-first"),
    Bug(
        name="gives_its_predecessor_no_grace",
        seen_by="12 ",
        scenario="leader-and-host-are-split-off",
    ),
    Bug(
        name="ignores_the_grace_period",
        seen_by="33 ",
        first=4,
        within=8,
        kinds=("installed-pool", "cable-cut"),
    ),
    Bug(
        name="applies_a_shorter_timeout_immediately",
        seen_by="12 ",
        scenario="timeout-lowered-during-an-outage",
    ),
    Bug(
        name="ignores_the_grace_period_of_its_predecessor",
        seen_by="12 ",
        scenario="cable-cut-of-the-leaders-machine",
    ),
    Bug(name="grants_without_authority", seen_by="12 ", scenario="leader-frozen"),
    Bug(
        name="grants_to_whom_it_gives_up",
        seen_by="step",
        scenario="host-returns-while-it-is-given-up",
    ),
    Bug(name="grants_volumes_of_unfenced_hosts", seen_by="38 ", scenario="san-late-write"),
    Bug(name="ignores_orphaned_lvm_processes", seen_by="39 ", scenario="san-stalled-lvm-command"),
    Bug(
        name="frees_extents_that_others_map",
        seen_by="40 ",
        scenario="san-stale-mapping-of-a-reader",
    ),
    Bug(name="records_fencing_without_preemption", seen_by="41 ", scenario="san-late-write"),
    Bug(name="relies_on_watchers_and_lock_owners", seen_by="46 ", scenario="ceph-frozen-host"),
    Bug(
        name="records_no_migrated_guest",
        seen_by="46 ",
        scenario="ceph-host-freezes-after-a-migration",
    ),
    Bug(name="does_not_wait_for_the_osds", seen_by="46 ", scenario="ceph-frozen-host"),
    Bug(name="blocklists_for_an_hour", seen_by="46 ", scenario="ceph-frozen-host"),
    Bug(name="blocklists_every_watcher", seen_by="42 ", scenario="ceph-migration-destination-dies"),
    Bug(name="fences_living_hosts", seen_by="42 ", scenario="san-late-write-after-forced-shutdown"),
    Bug(
        name="confirms_the_stop_of_a_living_guest",
        seen_by="42 ",
        scenario="storage-loss-fences-pending-writes",
    ),
    Bug(
        name="issues_a_key_despite_stale_mappings",
        seen_by="43 ",
        scenario="san-agent-returns-with-stale-mappings",
    ),
    Bug(
        name="cancels_no_stuck_start",
        seen_by="liveness of protected VMs",
        first=2_326,
        kinds=("degraded-hosts", "impairment", "power-cut"),
    ),
    Bug(
        name="ignores_a_storage_loss",
        seen_by="liveness of protected VMs",
        first=49,
        kinds=("degraded-hosts", "san", "storage-loss"),
    ),
)


def seeds_that_see(bug: Bug) -> list[str]:
    """Run its seeds until one sees the bug; gives what was found in it."""
    if bug.scenario:
        return seen_in(bug.scenario, bug.name)
    config = SimulationConfig(
        kinds=bug.kinds,
        is_protected=bug.is_protected,
        restores_pool=bug.restores_pool or bug.rolls_back_srs,
        rolls_back_srs=bug.rolls_back_srs,
        keeps_log=bug.rolls_back_srs,
        rewinds_masters=bug.rewinds_masters,
        installs_vms=bug.installs_vms,
    )
    found: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        put_in(patch, bug.name)
        for seed in range(bug.first, bug.first + bug.within):
            try:
                found = [text.split(" ", 1)[1] for text in simulate(seed, config).violations]
            except Exception as error:  # noqa: BLE001 - a check that stumbles over the bug has seen it, too
                found = [f"internal error: {error!r}"]
            if any(text.startswith(bug.seen_by) for text in found):
                return found
    return found


def put_in(patch: pytest.MonkeyPatch, name: str) -> None:
    modules = (agent_bugs, installation_bugs, master_bugs, replication_bugs, restore_bugs, san_bugs)
    next(getattr(module, name) for module in modules if hasattr(module, name))(patch)


def seen_in(scenario: str, *bugs: str) -> list[str]:
    """Play a scenario with these bugs; gives what does not go as it is written."""
    with pytest.MonkeyPatch.context() as patch:
        for bug in bugs:
            put_in(patch, bug)
        differences = play(load_scenario(scenario)).differences
    # Violations begin with their time.
    return [re.sub(r"^[\d.]+ ", "", text) for text in differences]
