"""`vmpool audit` shows the same rows, wherever the pool ends its responses."""

import pytest

from pool_master.shell.audit import search
from tests.support.scopes import two_teams
from vmpool.cli.log.history import search_rows


@pytest.fixture(scope="module")
def pool():
    """A pool in which a host has been evacuated, in many steps."""
    with two_teams() as teams:
        host = teams.pool.call("host.get_all")[0]
        for vm in (teams.web, teams.db):
            teams.pool.call("VM.start_on", vm, host, False, False)
        teams.pool.call("host.evacuate", host)
        yield teams.pool


def by_action(pool, query):
    """Return the lines of each action, and the events for which `--proof` saves proofs."""
    groups, end = search_rows(pool, query | {"routine": "true"}, limit=500)
    assert end["before"] == ""
    return {
        rows[0]["action"]: (
            [(x["row"], x["sequence"], x["message"]) for x in rows],
            {*rows[0]["sequences"].split()},
        )
        for rows in groups
    }


@pytest.mark.parametrize(
    "query", [{"show": "steps"}, {"category": "change"}, {"search": "now runs"}], ids=str
)
def test_an_action_that_spans_several_responses_has_all_its_steps(pool, monkeypatch, query):
    whole = by_action(pool, query)
    assert max(len(sequences) for _, sequences in whole.values()) > 2
    monkeypatch.setattr(search, "EVENTS_READ_MAX", 2)
    assert by_action(pool, query) == whole
