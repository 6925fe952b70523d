"""Writes missing golden files and entries: `python -m tests.golden.write`.

Existing event files are never rewritten, and recorded formats and names are only extended. A
changed state digest in state.json is accepted only after SAVEPOINT_SCHEMA has been raised, and a
changed index digest only after INDEX_VERSION has.

Formats that no release contains may still change (docs/design/installation.md#compatibility).
`--reset` returns to the golden files of the last release, if there is one, and records the current
formats and names as additions to them. It still refuses an incompatible change to the files of VM
backups.
"""

import argparse
import json
import sys
from pathlib import Path
from typing import Any, Final, get_args

import msgspec

from host_agent.core.control.journal_state import JournalChange
from host_agent.core.control.lease import PeerRequest, PeerResponse
from pool_master.core.leases.authority import WitnessAnswer, WitnessQuestion
from pool_master.core.log.codec import EVENT_VERSION_DEFAULT, event_to_plain
from pool_master.core.log.upcast import EVENT_VERSIONS
from pool_master.shell.election.leadership import LeaderKey
from shared.protocol.messages import CommandBatch, LeaseReply, LeaseRequest, ReportBatch
from shared.protocol.requests.console import ConsoleMessage, ConsoleResponse
from shared.protocol.requests.found_domains import DomainsFound, FindDomains
from shared.protocol.requests.metrics import MetricRows, ReadMetrics
from shared.protocol.requests.transfer import TransferRequest, TransferResponse
from tests.golden.names import NAMES, current_names, recorded_names
from tests.golden.releases import GOLDEN, frozen_versions, released_files
from tests.golden.replay import EVENTS, STATE, State, compute_state, recorded_state
from tests.golden.samples import samples
from tests.golden.shapes import (
    SHAPES,
    assign_labels,
    class_name_in,
    compare_shapes,
    nested_types,
    recorded_shapes,
    shape_of,
    wire_types,
)

PROTOCOL: Final = Path(__file__).parent / "protocol.json"
MESSAGES: Final = (
    *(CommandBatch, ReportBatch, LeaseRequest, LeaseReply, ConsoleMessage, ConsoleResponse),
    *(FindDomains, DomainsFound),
    *(ReadMetrics, MetricRows),
    *(TransferRequest, TransferResponse),
    *(PeerRequest, PeerResponse, WitnessQuestion, WitnessAnswer, LeaderKey, JournalChange),
)


def path_of(name: str) -> Path:
    """Return the path of a sample's golden file, for the current version of its event type."""
    kind, dot, arguments = name.partition(".")
    return (
        EVENTS / f"{kind}.v{EVENT_VERSIONS.get(kind, EVENT_VERSION_DEFAULT)}{dot}{arguments}.json"
    )


def text_of(plain: list[Any]) -> str:
    """Return an event, given as plain JSON data, as the text of its golden file."""
    return json.dumps(plain, indent=1, ensure_ascii=False, sort_keys=True) + "\n"


def protocol() -> dict[str, dict[str, bool]]:
    """Return the fields of each class that services exchange or agents store.

    Returns:
        For each class name, a map from field name (or enum value) to whether it is required.
    """
    # The keys are the labels of shapes.json, which stay the same when a class is renamed.
    labels = assign_labels(recorded_shapes(), wire_types())
    kinds: list[type] = [kind for each in MESSAGES for kind in get_args(each) or (each,)]
    found = {}
    for kind in kinds:
        kinds += [part for part in nested_types(kind) if part not in kinds]
        shape = shape_of(kind, lambda _: "")
        members = dict.fromkeys(shape.get("values", ()), False)
        members |= dict.fromkeys(shape.get("tag", ())[:1], True)
        members |= {name: len(field) == 1 for name, field in shape.get("fields", {}).items()}
        found[class_name_in(labels[kind])] = {} if shape.get("array_like") else members
    return dict(sorted(found.items()))


def _write_shapes() -> None:
    recorded = recorded_shapes()
    broken, additions = compare_shapes(recorded, wire_types())
    if broken:
        sys.exit("\n".join(["incompatible changes (see tests/golden/shapes.py):", *broken]))
    _write_lines(SHAPES, dict(sorted((recorded | additions).items())))


def _write_names() -> None:
    recorded = recorded_names()
    names = {x: sorted(found.union(recorded.get(x, ()))) for x, found in current_names().items()}
    NAMES.write_text(json.dumps(recorded | names, indent=0) + "\n", encoding="utf-8")


def _write_lines(path: Path, entries: dict[str, Any]) -> None:
    """Write a JSON object with one entry on each line."""
    lines = (f"{json.dumps(name)}: {json.dumps(entry)}" for name, entry in entries.items())
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


def _write_protocol() -> None:
    known = json.loads(PROTOCOL.read_text(encoding="utf-8")) if PROTOCOL.exists() else {}
    all_known = known | {
        name: members | known.get(name, {}) for name, members in protocol().items()
    }
    _write_lines(PROTOCOL, all_known)


def state_mismatch_advice(known: State) -> str:
    """Return advice if the golden events no longer produce the recorded state, else ""."""
    current = compute_state(known.events)
    if current == known:
        return ""
    return (
        _missing_version(known, current)
        or "a version was raised: run: python -m tests.golden.write"
    )


def _missing_version(known: State, current: State) -> str:
    """Return advice if a digest has changed although its version has not, else ""."""
    if current.digest != known.digest and current.savepoint_schema == known.savepoint_schema:
        return (
            "existing event logs now produce a different state, but masters would still start "
            "from savepoints with the old state: raise SAVEPOINT_SCHEMA in "
            "pool_master/core/state/savepoint.py, then run: python -m tests.golden.write"
        )
    if current.index_digest != known.index_digest and current.index_version == known.index_version:
        return (
            "existing event logs now produce a different audit index, so `vmpool log verify` would "
            "report damage: raise INDEX_VERSION in pool_master/shell/audit/index.py, then run: "
            "python -m tests.golden.write"
        )
    return ""


def _assert_state_is_compatible() -> None:
    known = recorded_state()
    if advice := _missing_version(known, compute_state(known.events)):
        sys.exit(advice)


def _write_state() -> None:
    state = compute_state([path.stem for path in sorted(EVENTS.glob("*.json"))])
    STATE.write_bytes(msgspec.json.format(msgspec.json.encode(state), indent=1) + b"\n")


def _discard_unreleased_formats() -> None:
    broken = compare_shapes(recorded_shapes(), wire_types()).broken
    if in_backups := [each for each in broken if each.startswith("vmpool.backup.store.")]:
        sys.exit("\n".join(["VM backups of every build must restore:", *in_backups]))
    for path in EVENTS.glob("*.json"):
        path.unlink()
    for path in (SHAPES, NAMES, PROTOCOL):
        path.write_text("{}", encoding="utf-8")
    if versions := frozen_versions():
        for name, text in released_files(versions[-1]).items():
            (GOLDEN / name).write_text(text, encoding="utf-8")


def main() -> None:
    """Write everything that is missing, and print the names of new event files."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--reset", action="store_true", help="discard unreleased formats first")
    is_reset = parser.parse_args().reset
    if is_reset:
        _discard_unreleased_formats()
    _write_shapes()
    _write_names()
    _write_protocol()
    EVENTS.mkdir(exist_ok=True)
    for name, recorded in samples().items():
        path = path_of(name)
        if not path.exists():
            path.write_text(text_of(event_to_plain(recorded)), encoding="utf-8")
            sys.stdout.write(f"{path.name}\n")
    if not is_reset or frozen_versions():
        _assert_state_is_compatible()
    _write_state()


if __name__ == "__main__":
    main()
