"""A failover forecast predicts the outages of a real pool, and never hides that it has failed."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec import structs

from host_agent.shell.simulated.machine import simulated_card
from pool_master.core.log import events as ev
from pool_master.core.log import pci_events as pev
from pool_master.core.log.ha_events import HaEnabled
from pool_master.core.rules.hardware.pci import claim_devices
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.pci import PciGroupConfig
from shared.backup.managed_state import OwningJob
from shared.forecast.results import CaseForecast, CaseKind, Forecast, ForecastRequest, VmForecast
from shared.untrusted.sandbox import _CREATE_RULESET, _libc
from shared.xenapi.enums import JobPurpose, VmOperation
from shared.xenapi.refs import PciGroupRef, TaskRef
from tests.support.facts import condition_began
from tests.support.forecast_pools import GIB, VmPlan, incident_of, memory_fields, pool_events
from tests.unit.pool_master.core.protection.host_replication.steps import go_on, ordered
from vmpool.cli.app import main
from vmpool.cli.commands import forecast as command
from vmpool.client import forecast as client
from vmpool.client.errors import OperationError
from vmpool.client.exit_codes import EXIT_REFUSED, EXIT_USAGE
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.forecast import run as forecast_run
from vmpool.simulator.forecast.cases import POWER_OUTAGE_S, Case, find_case, scenario_text
from vmpool.simulator.forecast.outcomes import forecast_case
from vmpool.simulator.forecast.reduction import without_snapshots
from vmpool.simulator.forecast.run import NoFailover, make_forecast
from vmpool.simulator.runs.incident import Incident, IncidentError, save_incident
from vmpool.simulator.runs.topology import ASSUMED_BOOT_TIME_S
from vmpool.simulator.scenarios.downtimes import EARLIER_OUTAGE, NO_QUORUM, STILL_FROZEN, YIELDS
from vmpool.simulator.scenarios.player import OutOfTime, play
from vmpool.simulator.scenarios.reader import ScenarioError, read_scenario

TIMEOUT_S: Final = 10
HOSTS: Final = ("a", "rack 2", "10.0.0.3")
UNPROTECTED: Final = {"ha_restart_priority": "", "ha_always_run": False}
VMS: Final[tuple[VmPlan, ...]] = (
    ("db", "a", {"start_delay": 20, "other_config": {"rto-s": "300"}}),
    ("web.example", "a", {"order": 1, "other_config": {"rto-s": "60"}}),
    ("scratch", "a", UNPROTECTED),
    ("big", "rack 2", memory_fields(3 * GIB)),
    ("batch", "rack 2", {"ha_restart_priority": "best-effort", **memory_fields(GIB // 8)}),
    ("my app", "10.0.0.3", memory_fields(2 * GIB)),
)


def events_of(hosts: Sequence[str] = HOSTS, vms: Sequence[VmPlan] = VMS) -> list[ev.Event]:
    return list(pool_events(hosts, vms, timeout_s=TIMEOUT_S))


@cache
def pool() -> Incident:
    return incident_of(events_of())


@cache
def outcome(name: str) -> CaseForecast:
    found = forecast_case(pool(), find_case(pool(), name))
    assert not found.defects
    return found


def vms_in(name: str) -> dict[str, VmForecast]:
    return {vm.name: vm for vm in outcome(name).vms}


@pytest.fixture
def savepoint(tmp_path: Path) -> Path:
    save_incident(pool(), tmp_path / "pool.savepoint")
    return tmp_path / "pool.savepoint"


@pytest.fixture
def in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the command forecast `pool()` without a subprocess, which would take seconds to start."""
    monkeypatch.setattr(command, "run_forecast", lambda request, _: make_forecast(pool(), request))


def run(*words: object) -> int:
    with pytest.raises(SystemExit) as exit_:
        main(list(map(str, words)))
    return int(exit_.value.code or 0)


def test_downtime_is_the_sum_of_fencing_the_start_order_and_the_boot() -> None:
    case, vms = outcome("a"), vms_in("a")
    assert case.detection_s is not None
    assert case.fencing_s is not None
    assert 0 < case.detection_s < TIMEOUT_S < case.fencing_s
    assert list(vms) == ["db", "web.example", "scratch"]
    db, web = vms["db"], vms["web.example"]
    assert db.restart_s == pytest.approx(case.fencing_s + 1, abs=1)
    assert web.downtime_s == pytest.approx(case.fencing_s + 22 + ASSUMED_BOOT_TIME_S, abs=2)
    assert sum(wait.seconds for wait in web.waits) == pytest.approx(web.downtime_s, abs=0.5)
    assert {x.cause: x.seconds for x in web.waits}["start order"] == pytest.approx(21, abs=2)
    assert (db.misses_objective, web.misses_objective) == (False, True)
    assert vms["scratch"].stays_down


def test_a_host_with_a_hung_hypervisor_gets_no_vm() -> None:
    events = events_of(vms=VMS[:1])
    others = [x.host for x in events if isinstance(x, ev.HostJoined)][1:]
    incident = incident_of([*events, *map(condition_began, others)])
    case = forecast_case(incident, find_case(incident, "a"))
    assert [(vm.stays_down, "is degraded" in vm.reason) for vm in case.vms] == [(True, True)]


def test_memory_that_hosts_need_for_themselves_takes_no_vm_and_stops_none() -> None:
    events = events_of(vms=(VMS[0], VMS[-1]))
    described = (x for x in events if isinstance(x, ev.HostPropertiesChanged))
    incident = incident_of(
        [*events, *(structs.replace(x, memory_overhead=4 * GIB) for x in described)]
    )
    (db,) = forecast_case(incident, find_case(incident, "a")).vms
    assert (db.name, db.stays_down) == ("db", True)
    assert "too little free memory" in db.reason


def test_a_test_vm_is_left_out() -> None:
    events = events_of()
    db = next(event for event in events if isinstance(event, ev.VmCreated))
    incident = incident_of(
        [*events, set_state(db.vm, "job", OwningJob(JobPurpose.VALIDATION, db.uuid))]
    )
    found = forecast_case(incident, find_case(incident, "a"))
    assert [vm.name for vm in found.vms] == ["web.example", "scratch"]


def test_the_leader_is_fenced_almost_as_soon_as_a_standby() -> None:
    """On an installed pool, it takes 77 s with the default timeout of 60 s."""
    leader_s, standby_s = outcome("a").fencing_s, outcome("rack 2").fencing_s
    assert leader_s == pytest.approx(standby_s, abs=3)


def test_vms_that_stay_down_have_a_reason() -> None:
    vms = vms_in("rack 2")
    assert vms["big"].stays_down
    assert "too little free memory" in vms["big"].reason
    assert (vms["batch"].reason, vms["batch"].is_delayed) == (YIELDS, True)


def test_a_lost_quorum_also_stops_the_guests_of_the_surviving_host() -> None:
    vms = vms_in("a+rack 2")
    assert (vms["db"].reason, vms["my app"].reason) == (NO_QUORUM, STILL_FROZEN)
    assert not outcome("a+rack 2").is_tolerated


def test_a_switch_outage_freezes_protected_guests_without_a_reboot() -> None:
    vms = vms_in("switch-outage")
    assert [wait.cause for wait in vms["db"].waits] == ["self-fencing"]
    assert "scratch" not in vms


def test_a_power_failure_stops_every_vm_and_restarts_the_protected_ones() -> None:
    vms = vms_in("power-failure")
    assert len(vms) == len(VMS)
    for vm in (vm for vm in vms.values() if vm.is_protected):
        assert vm.restart_s is not None
        assert vm.restart_s > vm.waits[0].seconds == POWER_OUTAGE_S


def test_the_second_failure_of_a_sequence_hits_the_restarted_vms() -> None:
    real = incident_of(events_of(("a", "b", "c", "d", "e"), [("db", "d", {})]))
    (first,) = forecast_case(real, find_case(real, "d")).vms
    (second,) = forecast_case(real, find_case(real, f"d,{first.restarted_on}")).vms
    assert second.restarted_on not in {"", "d", first.restarted_on}
    # The guest was still booting, so it has one outage.
    assert (second.host, second.waits[0].cause) == ("d", EARLIER_OUTAGE)
    assert (second.restart_s or 0) > 2 * (first.restart_s or 0)


def test_the_time_limit_omits_only_pairs_and_counts_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        forecast_run,
        "forecast_case",
        lambda _, x, **_options: CaseForecast(name=x.name, kind=x.kind, machines=x.machines),
    )
    monkeypatch.setattr(forecast_run.gc, "collect", lambda: 0)  # type: ignore[attr-defined]
    limited = make_forecast(pool(), ForecastRequest(log="", time_limit_s=0))
    assert [case.name for case in limited.cases] == [*HOSTS, "switch-outage", "power-failure"]
    whole = make_forecast(pool(), ForecastRequest(log=""))
    assert len({case.name for case in whole.cases}) == len(limited.cases) + limited.cases_skipped
    assert (limited.cases_skipped, whole.cases_skipped) == (9, 0)
    assert [find_case(pool(), x.name).kind for x in whole.cases] == [x.kind for x in whole.cases]


def test_a_pool_that_is_too_large_gets_a_partial_forecast_of_changing_machines(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(OutOfTime):
        forecast_case(pool(), find_case(pool(), "a"), deadline=0)
    calls = count()

    def only_first(_: Incident, case: Case, **_options: float) -> CaseForecast:
        if next(calls) % 2:
            raise OutOfTime
        return CaseForecast(name=case.name, kind=case.kind, machines=case.machines)

    monkeypatch.setattr(forecast_run, "forecast_case", only_first)
    monkeypatch.setattr(forecast_run.gc, "collect", lambda: 0)  # type: ignore[attr-defined]
    incident, covered = incident_of(events_of()), set[str]()
    for _ in range(20):
        incident.pool.sequence += 1
        partial = make_forecast(incident, ForecastRequest(log=""))
        assert (len(partial.cases), partial.cases_skipped, partial.tolerated_skipped) == (1, 13, 2)
        covered.add(partial.cases[0].name)
    assert covered == set(HOSTS)
    next(calls)
    with pytest.raises(IncidentError, match="no case has finished"):
        make_forecast(incident, ForecastRequest(log=""))


def test_the_snapshots_of_a_replicated_vm_are_simulated() -> None:
    example = ordered()
    go_on(example)
    assert sum(vm.is_a_snapshot for vm in example.pool.vms.values()) == 2
    reduced = without_snapshots(Incident(example.pool)).pool
    assert (reduced.vms, reduced.vdis) == (example.pool.vms, example.pool.vdis)


def test_a_case_opens_no_connection_and_starts_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(subprocess.Popen, "__init__")
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a connection"))
    assert forecast_case(pool(), find_case(pool(), "a")) == outcome("a")


@pytest.mark.parametrize(
    ("events", "request_fields", "error", "text"),
    [
        (events_of(["a"], VMS[:1]), {}, NoFailover, "only one host"),
        (events_of(vms=[("x", "a", UNPROTECTED)]), {}, NoFailover, "no running VM is protected"),
        ([x for x in events_of() if not isinstance(x, HaEnabled)], {}, NoFailover, "is off"),
        (
            [*events_of(), ev.HostDeclaredDead(host=pool().hosts[1].ref, evidence="test")],
            {},
            IncidentError,
            "declared dead: 'rack 2'",
        ),
        (events_of(), {"kill": ("rack",)}, IncidentError, "no machine 'rack'.*'rack 2'"),
        (events_of(), {"case": "a+a"}, IncidentError, "there is no case"),
        (events_of(("a", "b", "a+b"), VMS[:1]), {"case": "a+b"}, IncidentError, "ambiguous"),
    ],
)
def test_bad_input_is_refused_with_its_reason(
    events: list[ev.Event], request_fields: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text) as raised:
        make_forecast(incident_of(events), ForecastRequest(log="", **request_fields))
    assert raised.type is error


@pytest.mark.parametrize("name", ["it's", 'say "x"', "back\\slash", "zürich\x7f", "host2"])
def test_any_name_of_a_machine_survives_the_scenario_file(name: str) -> None:
    real = incident_of(events_of(("a", name, "c"), VMS[:1]))
    text = scenario_text(real, Case(CaseKind.MACHINE, (name,)))
    action = read_scenario(text, "x.toml", real_pool=real).steps[0].action
    assert action is not None
    assert action.arguments == (name,)


def test_a_scenario_uses_the_names_of_the_real_pool() -> None:
    text = """
    title = "Names with spaces and dots"
    steps = [
        { "my app" = "Running on 10.0.0.3", big = "Running on rack 2", "web.example.order" = 1 },
        { do = "cut-off 'rack 2'", lasts = "1s" },
        { do = "kill 10.0.0.3", lasts = "1s" },
        { call = "VM.pause 'my app'" },
        { "my app" = "Paused", "10.0.0.3" = "live", big = "Running off rack 2" },
    ]
    """
    (difference,) = play(read_scenario(text, "x.toml", real_pool=pool())).differences
    assert difference.endswith("): big is Running on rack 2, not Running off rack 2")


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ('steps = [{ do = "power-cut host1" }]', "unknown machine host1; allowed: a, rack 2, 10"),
        ('steps = [{ do = "power-cut rack 2" }]', "single quotes"),
        ('steps = [{ do = "power-cut \'rack 2" }]', "unmatched quote"),
        ('steps = [{ twin = "Running" }]', "twin is ambiguous, so use a UUID"),
        ('steps = [{ call = "VM.pause twin" }]', "twin is ambiguous"),
        ('steps = [{ do = "guest twin crash" }]', "twin is ambiguous"),
        ('steps = [{ a = "live" }]\npool.hosts = 2', "pool.hosts: cannot be combined"),
        ('steps = [{ "a.downtime_s_max" = 1 }]', "a host has no field"),
    ],
)
def test_a_scenario_with_a_bad_name_is_refused(line: str, text: str) -> None:
    real = incident_of(events_of(vms=[("twin", "a", {}), ("twin", "a", {})]))
    with pytest.raises(ScenarioError, match=text):
        read_scenario(f'title = "x"\n{line}', "x.toml", real_pool=real)


def test_the_command_saves_a_case_that_the_simulator_runs(
    savepoint: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = savepoint.with_name("case.toml")
    words = ("--from-log", savepoint)
    assert run("ha", "forecast", *words, "--kill", "rack 2", "--json", "--save", file) == 0
    (case,) = json.loads(capsys.readouterr().out)["cases"]
    assert {vm["name"]: vm["stays_down"] for vm in case["vms"]} == {"big": True, "batch": False}
    file.write_text(file.read_text().replace("\n]", '\n{ big = "Halted", "rack 2" = "lost" },\n]'))
    assert run("sim", "--scenario", file, *words) == 0


def test_the_overview_names_the_vms_at_risk(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cases = (outcome("a"), outcome("rack 2"), outcome("a+rack 2"))
    result = Forecast(sequence=1, time_us=0, cases=cases, cases_skipped=7)
    monkeypatch.setattr(command, "run_forecast", lambda *_: result)
    assert run("ha", "forecast", "--from-log", "x") == 0
    printed = capsys.readouterr().out
    assert "miss their objective: web.example, big." in " ".join(printed.split())
    assert "delayed: batch" in printed
    assert "7 cases did not run" in printed


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (
            ev.FieldSet(
                object_class="pool",
                ref=pool().pool.record.ref,
                field="ha_host_failures_to_tolerate",
                value=3,
            ),
            "configured to tolerate 3",
        ),
        (ev.VmPowerStateReset(vm=pool().vm("big").ref, evidence="test"), "already down: big"),
    ],
)
def test_the_verdict_is_not_ok_if_the_cases_do_not_cover_the_pool(
    event: ev.Event, text: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        forecast_run,
        "forecast_case",
        lambda _, x, **_options: CaseForecast(name=x.name, kind=x.kind, machines=x.machines),
    )
    monkeypatch.setattr(forecast_run.gc, "collect", lambda: 0)  # type: ignore[attr-defined]
    result = make_forecast(incident_of([*events_of(), event]), ForecastRequest(log=""))
    monkeypatch.setattr(command, "run_forecast", lambda *_: result)
    assert run("ha", "forecast", "--from-log", "x") == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert text in printed
    assert "OK:" not in printed
    assert not result.restricted_to(()).vms_down


def test_a_scoped_user_sees_only_the_vms_in_the_scope(
    in_process: None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    del in_process
    visible = frozenset({pool().vm("web.example").ref})
    live = command.LivePool(Path(), pool().pool.record.ref, pool().pool.sequence, visible)
    monkeypatch.setattr(command, "_live_pool", lambda _: live)
    assert run("ha", "forecast", "--kill", "a", "--json") == 0
    printed = capsys.readouterr().out
    assert "web.example" in printed
    assert not [x for x in ('"db"', " db", "scratch", pool().vm("db").ref) if x in printed]


@pytest.mark.parametrize(
    ("ref", "sequence", "text"), [("other", 5, "another pool"), ("this", 9, "4 events behind")]
)
def test_a_foreign_or_outdated_log_replica_fails_the_forecast(
    ref: str, sequence: int, text: str
) -> None:
    result = Forecast(pool="this", sequence=5, time_us=0, cases=())
    with pytest.raises(OperationError, match=text):
        command._for_user(result, command.LivePool(Path(), ref, sequence, frozenset()))


def test_a_violated_invariant_is_reported_as_a_bug_with_a_command(
    in_process: None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    del in_process
    monkeypatch.setattr(Checks, "_on_domain_started", lambda self, *_: self.fail("1", "planted"))
    assert run("ha", "forecast", "--from-log", "x", "--kill", "a") == EXIT_REFUSED
    printed = capsys.readouterr()
    assert "planted" in printed.out
    assert "bug in vmpool" in printed.err
    assert "vmpool ha forecast --case a --from-log x" in printed.err


@pytest.mark.parametrize(
    "words",
    [("--kill", "a", "--case", "a"), ("--save", "x.toml"), ("--kill", "a", "--save", "x.txt")],
)
def test_conflicting_options_are_refused(words: tuple[str, ...]) -> None:
    assert run("ha", "forecast", "--from-log", "x", *words) == EXIT_USAGE


def test_a_truncated_file_fails_the_forecast(savepoint: Path) -> None:
    savepoint.write_bytes(savepoint.read_bytes()[:-10])
    with pytest.raises(client.ForecastFailed, match="truncated or damaged"):
        client.run_forecast(ForecastRequest(log=str(savepoint)))


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"log": os.devnull}, "not a regular file"),
        ({"log": "x", "case": "\udcff"}, "not valid UTF"),
    ],
)
def test_a_request_that_the_process_cannot_use_is_refused(fields: Any, text: str) -> None:
    with pytest.raises(client.ForecastFailed, match=text):
        client.run_forecast(ForecastRequest(**fields))


def test_a_killed_process_fails_the_forecast(
    savepoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = client._start
    seen: list[tuple[str, int]] = []

    def start_and_kill(*arguments: Any) -> subprocess.Popen[bytes]:
        process = start(*arguments)
        score = Path(f"/proc/{process.pid}/oom_score_adj").read_text()
        seen.append((score, os.getpriority(os.PRIO_PROCESS, process.pid)))
        process.send_signal(signal.SIGKILL)
        return process

    monkeypatch.setattr(client, "_start", start_and_kill)
    with pytest.raises(client.ForecastFailed, match="was killed"):
        client.run_forecast(ForecastRequest(log=str(savepoint)))
    ((score, niceness),) = seen
    assert score == "1000\n"
    assert niceness >= 10


def test_a_process_that_exceeds_its_memory_fails_the_forecast(
    savepoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allocate = f"bytearray({client.MEMORY_BYTES_MAX})"
    monkeypatch.setattr(client, "PYTHON_COMMAND", (sys.executable, "-c", allocate))
    with pytest.raises(client.ForecastFailed, match="limit of 2048 MiB"):
        client.run_forecast(ForecastRequest(log=str(savepoint)))


def test_the_process_can_read_only_the_log(
    savepoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if _libc.syscall(_CREATE_RULESET, None, 0, 1) < 0:
        pytest.skip("the kernel has no Landlock")
    other = savepoint.with_name("key")
    other.touch()
    for path, mode in ((savepoint, "a"), (other, "r")):
        opening = f"open({str(path)!r}, {mode!r})"
        monkeypatch.setattr(client, "PYTHON_COMMAND", (sys.executable, "-c", opening))
        with pytest.raises(client.ForecastFailed, match="PermissionError"):
            client.run_forecast(ForecastRequest(log=str(savepoint)))


def test_a_process_that_exceeds_its_time_fails_the_forecast(
    savepoint: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "OVERTIME_S_MAX", 0)
    with pytest.raises(client.ForecastFailed, match="one machine at a time"):
        client.run_forecast(ForecastRequest(log=str(savepoint), time_limit_s=0))


def test_a_vm_restarts_only_where_a_pci_device_of_its_group_is_free() -> None:
    group, settings = PciGroupRef("OpaqueRef:gpus"), {"other_config": {"pci-groups": "gpus"}}
    events = events_of(vms=[("one", "a", settings), ("two", "a", settings)])
    started = [x for x in events if isinstance(x, ev.VmStarted)]
    events = [x for x in events if x not in started]
    home, _, spare = (x.host for x in events if isinstance(x, ev.HostJoined))
    events += [
        pev.HostPciDevicesChanged(host=home, changed=(*simulated_card(3), *simulated_card(4))),
        pev.HostPciDevicesChanged(host=spare, changed=simulated_card(3)),
        pev.PciGroupCreated(group=group, uuid="gpus", config=PciGroupConfig()),
    ]
    for x in incident_of(events).pool.pcis.values():
        events += [
            pev.PciPassthroughSet(pci=x.ref, host=x.host, address="", is_enabled=True),
            ev.FieldSet(object_class="PCI", ref=x.ref, field="PCI_group", value=group),
        ]
    for each in started:
        state, task = incident_of(events).pool, TaskRef(f"{each.vm}/start")
        accepted = ev.OperationAccepted(
            task=task,
            task_uuid=task,
            name_label="VM.start",
            operation=VmOperation.START,
            vm=each.vm,
            host=home,
            incarnation=each.incarnation,
            pci_claims=claim_devices(state, state.vms[each.vm], home),
        )
        events += [accepted, each, ev.TaskSucceeded(task=task), ev.TaskDestroyed(task=task)]
    incident = incident_of(events)
    found = forecast_case(incident, find_case(incident, "a"))
    assert not found.defects
    assert sorted(vm.restarted_on for vm in found.vms) == ["", HOSTS[2]]
