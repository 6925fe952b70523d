"""`vmpool sim` obeys its options, and prints a command that reproduces each violation."""

import json
from collections import Counter
from pathlib import Path

import pytest

from pool_master.core.api import event_from as feed
from pool_master.core.reconciler import inventory as reconcile
from shared.protocol.messages import DomainChange
from shared.xenapi.enums import PowerState
from vmpool.cli.app import main
from vmpool.cli.sim.command import parse_fault_kinds
from vmpool.client.errors import UsageError
from vmpool.client.exit_codes import EXIT_REFUSED, EXIT_USAGE
from vmpool.client.output import progress_bar as progress
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.checks.disks import DiskChecks
from vmpool.simulator.faults.draw import draw_faults
from vmpool.simulator.faults.schedule import AgentCrash, PowerCut
from vmpool.simulator.runs.generated_pool import generate_pool
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import KINDS, SimulationConfig


def run(*words: str) -> int:
    with pytest.raises(SystemExit) as exit_:
        main(["sim", *words])
    return int(exit_.value.code or 0)


def test_seed_without_violations_exits_with_zero(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--seed", "7", "--json") == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["seeds"], told["violations"]) == (1, [])
    assert told["events"] > 0


def test_violation_is_reported_with_its_replay_command(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "_deletions", lambda *_: [])
    words = ["--seeds", "2", "--hosts", "2", "--faults", "power-cut,agent-crash", "--jobs", "1"]
    words += ["--reruns", "0", "--hours", "0.005"]
    assert run(*words) == EXIT_REFUSED
    told = capsys.readouterr().out
    assert "10 Event streams are complete" in told
    assert "vmpool sim --seed" in told
    assert "--hosts 2 --hours 0.005 --faults agent-crash,power-cut" in told


def test_violation_is_reported_with_a_shrunk_set_of_faults(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconcile, "_termination_cause", lambda _seen: DomainChange.POWERED_OFF)
    short = ("--seed", "4", "--hosts", "2", "--hours", "0.005", "--faults", "agent-crash,power-cut")
    assert run(*short, "--json") == EXIT_REFUSED
    told = json.loads(capsys.readouterr().out)
    assert sum(told["faults"].values()) > 10
    fewer = told["reduced_run"]
    kinds = [fault.split("(")[0] for fault in fewer["faults"].values()]
    assert "PowerCut" in kinds
    assert len(kinds) <= 2
    command, numbers = fewer["replay"].rsplit(" ", 1)
    assert command == f"vmpool sim {' '.join(short)} --only"
    assert numbers.split(",") == list(fewer["faults"])
    assert run(*short, "--only", numbers, "--reruns", "0", "--json") == EXIT_REFUSED
    again = json.loads(capsys.readouterr().out)
    assert again["faults"] == Counter(kinds)
    assert "16 The reason for a stop is accurate" in again["violations"][0]["violations"][0]


def test_fault_phase_begins_when_all_hosts_are_live() -> None:
    # One of five, under three masters, takes more than four seconds.
    assert not simulate(
        1, SimulationConfig(hosts=5, masters=3, kinds=(), fault_phase_s=1.0)
    ).violations


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["--scenario", "all", "--faults", "none"], "combined with --faults"),
        (["--from-log", "log.jsonl", "--hosts", "4"], "combined with --from-log"),
        (["--only", "3", "--seeds", "4"], "omit --seeds"),
        (["--only", "three"], "takes comma-separated numbers"),
        (["--only", "3,99"], "no fault number 99"),
    ],
)
def test_meaningless_options_are_usage_errors(
    words: list[str], why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*words) == EXIT_USAGE
    assert why in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--timeline", "--resume"])
def test_unwritable_file_is_reported_before_any_seed_runs(
    option: str, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("vmpool.simulator.runs.campaign.run_seeds", None)
    assert run(option, str(tmp_path)) == EXIT_REFUSED
    assert "Is a directory" in capsys.readouterr().err


def test_faults_follow_the_configured_pool_size_and_kinds() -> None:
    config = SimulationConfig(hosts=9, kinds=("agent-crash", "power-cut"), fault_phase_s=400.0)
    faults = draw_faults(3, config)
    assert {type(fault) for fault in faults} == {AgentCrash, PowerCut}
    assert len(faults) >= 20
    assert max(x.host for x in faults if isinstance(x, AgentCrash | PowerCut)) > 3


def test_faults_can_be_disabled() -> None:
    assert parse_fault_kinds("none") == ()
    assert draw_faults(3, SimulationConfig(kinds=())) == ()


def test_all_fault_kinds_are_enabled_by_default() -> None:
    assert parse_fault_kinds("") == KINDS


def test_unknown_fault_kind_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="unknown fault kind: earthquake"):
        parse_fault_kinds("power-cut,earthquake")


def test_basic_faults_of_a_seed_do_not_depend_on_other_kinds() -> None:
    classical = draw_faults(11, SimulationConfig(kinds=KINDS[:13]))
    assert set(classical) <= set(draw_faults(11, SimulationConfig()))


def test_fault_rate_determines_the_number_of_faults() -> None:
    config = SimulationConfig(fault_rate=60, fault_phase_s=1_800.0)
    faults = draw_faults(3, config)
    assert len(faults) == 30
    assert len({type(fault) for fault in faults}) > 5
    assert config.command(3) == "vmpool sim --seed 3 --fault-rate 60 --hours 0.5"


def test_populated_pool_has_its_vms_before_the_fault_phase(
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = ["--vms", "20", "--operations", "3600", "--fault-rate", "360", "--hours", "0.01"]
    assert run(*words, "--json") == 0
    told = json.loads(capsys.readouterr().out)
    assert sum(told["faults"].values()) == 4
    assert told["acknowledged"] > 0
    vms = generate_pool(SimulationConfig(vms=20)).pool.vms.values()
    states = Counter(vm.power_state for vm in vms if not vm.is_control_domain)
    assert states == {PowerState.RUNNING: 16, PowerState.HALTED: 4}


def test_interrupted_campaign_is_resumed(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ["--faults", "none", "--jobs", "1", "--resume", str(tmp_path / "seeds.jsonl"), "--json"]
    words += ["--reruns", "0", "--hours", "0.001"]
    assert run("--seed", "1", "--seeds", "2", *words) == 0
    capsys.readouterr()
    assert run("--seed", "1", "--seeds", "3", *words) == 0
    assert json.loads(capsys.readouterr().out)["seeds"] == 1
    monkeypatch.setattr(feed, "_deletions", lambda *_: [])
    assert run("--seed", "1", "--seeds", "4", *words) == EXIT_REFUSED
    monkeypatch.undo()
    assert run("--seed", "1", "--seeds", "4", *words) == EXIT_REFUSED


def test_required_situations_add_up_over_all_runs_of_a_campaign(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    ledger = tmp_path / "seeds.jsonl"
    words = ["--faults", "guest-acts", "--hours", "0.003", "--resume", str(ledger)]
    words += ["--require-situations"]
    for _ in ("simulated", "resumed"):
        assert run(*words) == EXIT_REFUSED
        error = capsys.readouterr().err
        assert "guests_thawed" in error
        assert "guest_stopped_itself" not in error
    others = {x.name.lower(): 1 for x in Situation if x is not Situation.GUEST_STOPPED_ITSELF}
    with ledger.open("a") as file:
        print(json.dumps({"setting": "other faults", "seed": 9, "situations": others}), file=file)
    assert run(*words) == 0


def test_swarm_enables_different_fault_kinds_for_each_seed() -> None:
    swarm = SimulationConfig(kinds=parse_fault_kinds("swarm"))
    drawn = [set(swarm.kinds_of(seed)) for seed in range(20)]
    assert all(0 < len(kinds) < len(KINDS) for kinds in drawn)
    assert set().union(*drawn) == set(KINDS)
    assert swarm.command(3) == "vmpool sim --seed 3 --faults swarm"


def test_crash_is_reported_with_its_seed_and_other_seeds_still_run(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def unrecovered(checks: DiskChecks) -> list[str]:
        raise KeyError(checks._cluster.hosts[0].name)

    monkeypatch.setattr(DiskChecks, "recovery_problems", unrecovered)
    monkeypatch.setattr(progress, "LINE_INTERVAL_S", 0.0)
    words = ["--seeds", "2", "--faults", "none", "--jobs", "1", "--reruns", "0", "--hours", "0.001"]
    assert run(*words, "--json") == EXIT_REFUSED
    told = capsys.readouterr()
    failed = json.loads(told.out)["violations"]
    assert [seed["seed"] for seed in failed] == [1, 2]
    assert "internal error: the simulation crashed: KeyError('host1')" in failed[0]["violations"][0]
    assert "in unrecovered" in failed[0]["violations"][0]
    assert "seed 1: " in told.err
    assert "simulating, 2 failed: 2 of 2 done" in told.err
