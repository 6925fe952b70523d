"""A scenario syntax error is one line with the location, the problem and the valid input."""

import json
from pathlib import Path

import pytest

from vmpool.cli.app import main
from vmpool.client.exit_codes import EXIT_REFUSED, EXIT_USAGE
from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import ScenarioError, load_scenario, read_scenario

GOOD = """
title = "A VM starts"
pool = { hosts = 2, masters = 1 }
vms.web = {}
steps = [
    { call = "VM.start web" },
    { by = "3s", web = "Running" },
]
"""


@pytest.mark.parametrize(
    ("instead_of", "stands", "told"),
    [
        ('title = "A VM starts"', "", "title: missing"),
        ("hosts = 2", "host = 2", "pool: unknown key host; allowed: hosts"),
        ("hosts = 2", 'hosts = "two"', "pool.hosts: 'two' is not of type int"),
        ("hosts = 2", "hosts = 99", "pool.hosts: 99 is out of range; allowed: 1 to 64"),
        (
            "vms.web = {}",
            'vms.web = { on = "host7" }',
            "vms.web.on: unknown host host7; allowed: host1",
        ),
        ("vms.web = {}", "vms.web = { colour = 1 }", "vms.web: unknown key colour"),
        ("vms.web = {}", "vms.host1 = {}", "vms.host1: reserved name"),
        ("VM.start web", "VM.begin web", "step 1, call: unknown method VM.begin"),
        (
            "VM.start web",
            "VM.start a b c d",
            "step 1, call: VM.start takes 3 arguments; allowed: vm",
        ),
        ('call = "VM.start web"', 'do = "burn host1"', "step 1, do: unknown action burn"),
        (
            'call = "VM.start web"',
            'do = "pause web"',
            "step 1, do: unknown host or master web; allowed: host1",
        ),
        (
            'call = "VM.start web"',
            'do = "pause"',
            "step 1, do: wrong number of arguments for pause; allowed:",
        ),
        (
            'call = "VM.start web"',
            'do = "fail lunch"',
            "step 1, do: invalid argument lunch; allowed:",
        ),
        ('by = "3s"', 'by = "soon"', "step 2, by: 'soon' is not a duration"),
        ('by = "3s"', 'by = "3s", at = "2s"', "step 2: at and by in one step"),
        ('by = "3s", web', 'by = "3s", wbe', "step 2: unknown object wbe; allowed: web"),
        ('"Running"', '"Sleeping"', "step 2, web: unknown state Sleeping; allowed: Running"),
        ('"Running"', '"Running in bed"', "step 2, web: invalid location in bed; allowed: on HOST"),
        (" web = ", ' "web.colour" = ', "step 2, web.colour: a VM has no field colour"),
        (" web = ", ' "log.Lunch" = ', "step 2, log.Lunch: unknown event Lunch"),
        ("{ by", "{ fails = 'X', by", "step 2: fails without call"),
        ("steps = [", "steps = [ 7,", "step 1: not a table"),
        ("steps = [", "steps = [[", "invalid TOML"),
    ],
)
def test_invalid_scenario_is_reported_in_one_line(instead_of: str, stands: str, told: str) -> None:
    assert GOOD.count(instead_of) == 1
    with pytest.raises(ScenarioError) as error:
        read_scenario(GOOD.replace(instead_of, stands), "mine.toml")
    assert str(error.value).startswith(f"mine.toml: {told}")
    assert "\n" not in str(error.value)


def test_error_for_an_unknown_scenario_lists_the_known_ones() -> None:
    with pytest.raises(ScenarioError, match=r"unknown scenario earthquake; .*power-cut"):
        load_scenario("earthquake")


def test_valid_scenario_passes() -> None:
    assert play(read_scenario(GOOD, "mine.toml")).is_passed


@pytest.mark.parametrize(
    ("step", "told"),
    [
        (
            '{ call = "VM.start web", fails = "NO_HOSTS_AVAILABLE" }',
            "result is success, not NO_HOSTS",
        ),
        ('{ call = "VM.pause web" }', "fails with VM_BAD_POWER_STATE web"),
        ('{ call = "VM.get_power_state web", gives = "Paused" }', "returns 'Halted', not 'Paused'"),
        ('{ by = "2s", web = "Running" }', "web is Halted, not Running"),
        ('{ until = "2s", web = "Running off host1" }', "web is Halted, not Running off host1"),
        ('{ "web.starts" = 1 }', "web.starts is 0, not 1"),
        ('{ host1 = "lost", master1 = "down" }', "host1 is live, not lost; master1 is leader"),
        ('{ end = "power-cut host1" }', "power-cut host1 is not active"),
        ('{ do = "guest web crash" }', "guest web crash has no effect"),
        ('{ at = "5s", web = "Halted" }, { at = "1s", web = "Halted" }', "it is 5.0 s"),
    ],
)
def test_unmet_expectation_is_reported_with_its_step(step: str, told: str) -> None:
    text = GOOD.replace('{ call = "VM.start web" },', f"{step},")
    played = play(read_scenario(text, "mine.toml"))
    assert [told in text for text in played.differences] == [True], played.differences
    assert "step" in played.differences[0]


def run(*words: str) -> int:
    with pytest.raises(SystemExit) as exit_:
        main(["sim", *words])
    return int(exit_.value.code or 0)


def test_command_runs_a_scenario_file_and_reports_the_result(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(GOOD)
    picture = tmp_path / "mine.svg"
    assert run("--scenario", str(file), "--timeline", str(picture)) == 0
    assert "passed      mine: A VM starts" in capsys.readouterr().out
    assert "VM.start web" in picture.read_text()
    file.write_text(GOOD.replace('"Running"', '"Paused"'))
    assert run("--scenario", str(file), "--json") == EXIT_REFUSED
    (told,) = json.loads(capsys.readouterr().out)
    assert not told["is_passed"]
    assert told["differences"]


def test_invalid_scenario_file_is_a_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "mine.toml"
    file.write_text("title = 7")
    assert run("--scenario", str(file)) == EXIT_USAGE
    assert "mine.toml: title: 7 is not of type str" in capsys.readouterr().err
