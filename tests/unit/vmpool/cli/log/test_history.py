"""`vmpool audit` and `vmpool events` show the same rows, wherever the pool ends its responses."""

import pytest

from pool_master.shell.audit import queries, search
from shared.xenapi.enums import Role
from tests.support.scopes import WEB, two_teams
from vmpool.cli.log import history
from vmpool.cli.log.history import read_backwards, read_pages, search_rows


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


def test_a_scoped_user_reads_on_after_a_short_page(monkeypatch):
    with two_teams() as teams:
        anna = teams.user("anna", Role.VM_ADMIN, WEB)
        for number in range(8):  # Each copy is hidden, and so are the events that name it.
            teams.pool.call("VM.destroy", teams.pool.call("VM.clone", teams.web, "copy"))
            teams.pool.call("VM.set_name_description", teams.web, str(number))
        whole = [x["sequence"] for x in anna.call("event.get_log", {"limit": "1000"})]
        for name in ("SETTINGS_READ_MAX", "SCOPED_READ_MAX"):
            monkeypatch.setattr(queries, name, 6)
        monkeypatch.setattr(history, "PAGE_SIZE", 6)

        pages = [*read_pages(anna, {}, after=0)]
        assert min(map(len, pages[:-1])) < 6
        assert [x["sequence"] for page in pages for x in page] == whole
        assert [x["sequence"] for x in read_backwards(anna, {}, page_size=6)] == whole[::-1]
