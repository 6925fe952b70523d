"""A lookup by name or reference reads an index, and finds what a scan would find."""

from collections.abc import Iterator

import pytest

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.api.field_lookup import candidates
from pool_master.core.schema.query_language import parse_query
from tests.support.scopes import Teams, two_teams


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made


def test_the_index_follows_changes_and_agrees_with_a_scan(teams: Teams) -> None:
    call = teams.pool.call
    assert call("VM.get_by_name_label", "web") == [teams.web]
    own, other = call("VM.snapshot", teams.web, "old"), call("VM.snapshot", teams.db, "web")
    call("VM.set_name_label", teams.web, "")
    assert call("VM.get_by_name_label", "") == [teams.web]
    of_web, named = f'field "snapshot_of" = "{teams.web}"', 'field "name__label" = "web"'
    expected = {
        of_web: [own],
        f"{of_web} and {named}": [],
        f"{of_web} or {named}": [own, other],
        f"{named} and true or {of_web}": [own, other],
        f"not {of_web} and {named}": [other],
        f'({of_web} or {named}) and field "is_a_snapshot" = "true"': [own, other],
    }
    assert {where: call("VM.get_all_where", where) for where in expected} == expected
    required = parse_query(f"true and {of_web}", ["snapshot_of"]).required
    assert candidates(teams.api.leader.followed_pool(), CLASS_BY_NAME["VM"], required) == [own]
