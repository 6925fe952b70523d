"""Reads this machine's addresses, routes and routing rules, and restores them after a change."""

import json
import time
from collections.abc import Iterable, Sequence
from typing import Final

from host_agent.core.networks.change import NetworkChangeError
from host_agent.core.networks.ip_state import (
    FAMILIES,
    Entry,
    lost_entries,
    missing_entries,
    parse_state,
)
from shared.process.programs import program_output, run_program

COMMAND_TIMEOUT_S: Final = 20.0
# Covers DHCP and router advertisements on a link that has to negotiate its speed first.
CONFIGURATION_TIMEOUT_S: Final = 30.0
# Network managers work asynchronously, so a state counts only after it has lasted for this time.
SETTLE_TIME_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.5


def read_state() -> list[Entry]:
    """Return the addresses, routes and rules of all interfaces and routing tables.

    Raises:
        NetworkChangeError: `ip` has failed.
    """
    entries = []
    for family in FAMILIES:
        if links := json.loads(_ip(family, "--json", "address", "show")):
            routes = _ip(family, "--oneline", "route", "show", "table", "all")
            # This fails on a kernel without policy routing.
            rules = program_output(("ip", family, "rule"), timeout_s=COMMAND_TIMEOUT_S)
            entries += parse_state(family, links, routes=routes, rules=rules)
    return entries


def await_state(expected: Sequence[Entry], *, restorable: Sequence[Entry]) -> list[Entry]:
    """Wait for the expected entries, and return those that are lost after CONFIGURATION_TIMEOUT_S.

    Meanwhile, the static entries of `restorable` are created if they are missing.
    """
    static = [entry for entry in restorable if not entry.is_dynamic]
    deadline, was_complete = time.monotonic() + CONFIGURATION_TIMEOUT_S, False
    while True:
        actual = read_state()
        lost = lost_entries(expected, actual)
        if (was_complete and not lost) or time.monotonic() > deadline:
            return lost
        _create(missing_entries(static, actual))
        was_complete = not lost
        time.sleep(POLL_INTERVAL_S if lost else SETTLE_TIME_S)


def restore_state(before: Sequence[Entry]) -> list[Entry]:
    """Restore an earlier state, and return the entries that could not be restored.

    A dynamic entry is created only if its protocol does not provide it in time.
    """
    _restore_rules([entry for entry in before if entry.kind == "rule"])
    if await_state(before, restorable=before):
        # An address creates the route to its subnet, so the routes are compared afterwards.
        _create(x for x in missing_entries(before, read_state()) if x.kind == "address")
        _create(missing_entries(before, read_state()))
    return lost_entries(before, read_state())


def _restore_rules(rules: Sequence[Entry]) -> None:
    """Restore the exact list of rules. Unlike routes, rules outlast a deleted bridge."""
    actual = [entry for entry in read_state() if entry.kind == "rule"]
    _create(rule for rule in rules if rule not in actual)
    for rule in actual:
        if rule not in rules and any(each.family == rule.family for each in rules):
            run_program(rule.delete_command, timeout_s=COMMAND_TIMEOUT_S)


def _create(entries: Iterable[Entry]) -> None:
    """Try to create entries. Callers detect a failure by reading the state again."""
    for entry in entries:
        run_program(entry.add_command, timeout_s=COMMAND_TIMEOUT_S)


def _ip(*arguments: str) -> str:
    done = run_program(("ip", *arguments), timeout_s=COMMAND_TIMEOUT_S)
    if done.returncode:
        raise NetworkChangeError(f"`ip {' '.join(arguments)}` has failed: {done.stderr.strip()}")
    return done.stdout
