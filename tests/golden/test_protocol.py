"""This version and the previous one understand each other's messages and stored data.

A rolling update depends on this, because it updates one machine at a time.
"""

import json

from tests.golden.write import PROTOCOL, protocol

KNOWN = json.loads(PROTOCOL.read_text(encoding="utf-8"))


def test_no_name_that_was_ever_sent_or_kept_is_gone_and_none_has_become_needed() -> None:
    today = protocol()
    for name, known in KNOWN.items():
        members = today.get(name, {})
        assert known.keys() - members.keys() == set(), name
        needed = [member for member, is_needed in members.items() if is_needed]
        assert [member for member in needed if not known.get(member)] == [], name


def test_all_that_is_sent_or_kept_is_noted() -> None:
    new = {
        name for name, members in protocol().items() if members.keys() > KNOWN.get(name, {}).keys()
    }
    assert new == set(), "run: python -m tests.golden.write"
