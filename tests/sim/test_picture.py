"""A simulation's picture is well-formed and repeatable, and shows faults and violations."""

import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
from defusedxml import ElementTree

from pool_master.core.api import event_from as feed
from tests.sim.pictures import SVG
from vmpool.cli.app import main
from vmpool.simulator.runs.picture import draw
from vmpool.simulator.runs.simulation import simulate
from vmpool.simulator.world.config import SimulationConfig
from vmpool.simulator.world.timeline import Span, Timeline

SEED = 7
# Of the words of faults, in pixels.
LETTER = 5.0


def texts_of(drawn: str) -> list[str]:
    return [node.text or "" for node in ElementTree.fromstring(drawn).iter(f"{SVG}text")]


def tooltips_of(drawn: str) -> list[str]:
    return [node.text or "" for node in ElementTree.fromstring(drawn).iter(f"{SVG}title")]


def test_picture_shows_every_master_host_and_fault() -> None:
    outcome = simulate(SEED)
    drawn = draw(outcome)
    assert {"master1", "master2", "host1", "host2", "host3"} <= set(texts_of(drawn))
    told = " ".join(tooltips_of(drawn))
    assert all(type(fault).__name__ in told for fault in outcome.faults)
    assert "is elected in term" in told
    assert "all invariants hold" in texts_of(drawn)


def test_fault_tooltip_omits_unset_fields() -> None:
    outcome = simulate(SEED, SimulationConfig(kinds=("server-crash", "cut-off"), fault_rate=3_000))
    told = [text for text in tooltips_of(draw(outcome)) if text.startswith(("Server", "CutOff"))]
    assert any(", cleanly, " in text for text in told), told
    assert not [text for text in told if "False" in text or "True" in text or "storing," in text]


def test_fault_labels_do_not_overlap() -> None:
    outcome = simulate(SEED, SimulationConfig(fault_rate=3_000, fault_phase_s=20.0))
    places = [
        (float(node.attrib["y"]), x, x + len(node.text) * LETTER)
        for node in ElementTree.fromstring(draw(outcome)).iter(f"{SVG}text")
        if node.get("font-size") == "9" and node.text
        for x in [float(node.attrib["x"])]
    ]
    assert len(places) > 10
    for (y, _, end), (other_y, begin, _) in pairwise(sorted(places)):
        assert y != other_y or end <= begin


def test_guests_have_their_names_and_those_of_a_violation_are_always_drawn() -> None:
    timeline = Timeline(float, ["master1"], ["host1"])
    for number in range(60):
        timeline.spans.append(Span(f"uuid-{number:02}", "host1", number, number + 1.0))
        timeline.names[f"uuid-{number:02}"] = "web"
    outcome = replace(
        simulate(SEED, SimulationConfig(kinds=(), fault_phase_s=0.5)), timeline=timeline
    )
    assert "web (56)" not in texts_of(draw(outcome))
    drawn = texts_of(draw(replace(outcome, violations=("1.0 1 one: uuid-55 runs twice",))))
    assert {"web", "web (56)", "1.0 1 one: web (56) runs twice"} <= set(drawn)


def test_a_violation_is_drawn_where_it_happened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(feed, "_deletions", lambda *_: [])
    file = tmp_path / "picture.svg"
    words = ["--seed", "2", "--hosts", "2", "--hours", "0.002", "--faults", "agent-crash,power-cut"]
    with pytest.raises(SystemExit):
        main(["sim", *words, "--json", "--timeline", str(file)])
    fewer = json.loads(capsys.readouterr().out)["reduced_run"]
    drawn = file.read_text()
    assert fewer["replay"] in texts_of(drawn)
    assert "violation" in texts_of(drawn)
    assert any("10 Event streams are complete" in told for told in tooltips_of(drawn))
