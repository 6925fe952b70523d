"""Write the golden files that are missing: `python -m tests.golden.write`. What is there is never written again.

Only what the events make of a pool is noted anew, once SAVEPOINT_SCHEMA was raised.
"""

import json
import sys
from pathlib import Path
from typing import Any, Final

import msgspec

from host_agent.core.control.journal_state import JournalChange
from host_agent.core.control.lease import PeerAnswer, PeerQuestion
from pool_master.core.leases.authority import WitnessAnswer, WitnessQuestion
from pool_master.core.log.codec import EVENT_VERSION_DEFAULT, event_to_plain
from pool_master.core.log.upcast import EVENT_VERSIONS
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA
from pool_master.shell.election.leadership import LeaderKey
from shared.protocol.console import ConsoleAnswer, ConsoleMessage
from shared.protocol.found_domains import DomainsFound, FindDomains
from shared.protocol.measurements import Measurements, ReadMeasurements
from shared.protocol.messages import CommandBatch, LeaseReply, LeaseRequest, ReportBatch
from shared.protocol.transfer import TransferAnswer, TransferRequest
from tests.golden.lives import EVENTS, STATE, State, known_state, state_now
from tests.golden.samples import samples

PROTOCOL: Final = Path(__file__).parent / "protocol.json"
MESSAGES: Final = (
    *(CommandBatch, ReportBatch, LeaseRequest, LeaseReply, ConsoleMessage, ConsoleAnswer),
    *(FindDomains, DomainsFound),
    *(ReadMeasurements, Measurements),
    *(TransferRequest, TransferAnswer),
    *(PeerQuestion, PeerAnswer, WitnessQuestion, WitnessAnswer, LeaderKey, JournalChange),
)


def path_of(name: str) -> Path:
    """Return where the golden file of a sample lies, in its type's present version."""
    kind, dot, arguments = name.partition(".")
    return (
        EVENTS / f"{kind}.v{EVENT_VERSIONS.get(kind, EVENT_VERSION_DEFAULT)}{dot}{arguments}.json"
    )


def text_of(plain: list[Any]) -> str:
    """Return an event as its golden file holds it."""
    return json.dumps(plain, indent=1, ensure_ascii=False, sort_keys=True) + "\n"


def protocol() -> dict[str, dict[str, bool]]:
    """Return what programs send each other and agents keep: of each class its fields, and which of them must be there."""
    _, found = msgspec.json.schema_components(MESSAGES)
    return {
        name: {
            member: member in schema.get("required", ())
            for member in schema.get("properties", schema.get("enum", ()))
        }
        for name, schema in sorted(found.items())
    }


def _write_protocol() -> None:
    known = json.loads(PROTOCOL.read_text(encoding="utf-8")) if PROTOCOL.exists() else {}
    all_known = known | {
        name: members | known.get(name, {}) for name, members in protocol().items()
    }
    lines = (f"{json.dumps(name)}: {json.dumps(all_known[name])}" for name in all_known)
    PROTOCOL.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


def changed_meaning(known: State) -> str:
    """Return what to do if events make another state than the one that is noted; empty if they do not."""
    if state_now(known.events).digest == known.digest:
        return ""
    if known.savepoint_schema == SAVEPOINT_SCHEMA:
        return (
            "the events of old logs make another state than before, but masters still begin from savepoints that hold the"
            " old one: raise SAVEPOINT_SCHEMA in pool_master/core/state/savepoint.py, then run: python -m tests.golden.write"
        )
    return "SAVEPOINT_SCHEMA was raised: run: python -m tests.golden.write"


def _write_state() -> None:
    known = known_state()
    if known.savepoint_schema == SAVEPOINT_SCHEMA and (wrong := changed_meaning(known)):
        sys.exit(wrong)
    state = state_now([path.stem for path in sorted(EVENTS.glob("*.json"))])
    STATE.write_bytes(msgspec.json.format(msgspec.json.encode(state), indent=1) + b"\n")


def main() -> None:
    """Write what is missing, and say what."""
    _write_protocol()
    EVENTS.mkdir(exist_ok=True)
    for name, recorded in samples().items():
        path = path_of(name)
        if not path.exists():
            path.write_text(text_of(event_to_plain(recorded)), encoding="utf-8")
            sys.stdout.write(f"{path.name}\n")
    _write_state()


if __name__ == "__main__":
    main()
