"""`xe` has the master's data model without importing it, and lets the pool apply its filters."""

from collections.abc import Iterator
from typing import Any, cast

import pytest

from pool_master.core.api.classes import CLASSES
from pool_master.core.schema.datamodel import MANDATORY, ClassModel
from tests.support.scopes import Teams, two_teams
from vmpool.cli.xe.api_model import model_of
from vmpool.cli.xe.arguments import parse_arguments
from vmpool.cli.xe.params import matching_records
from vmpool.cli.xe.values import NOT_IN_DATABASE, ValueFormatter
from vmpool.cli.xe.xe_classes import XE_CLASSES
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient
from vmpool.simulator.clients.client import Refused


def outline(model: ClassModel) -> list[object]:
    methods = [
        (
            *(x.name, x.kind, x.has_async, x.is_hidden, str(x.returns)),
            [(each.name, str(each.type), each.default is MANDATORY) for each in x.parameters],
        )
        for x in model.methods
    ]
    fields = [(x.name, str(x.type), [*(x.type.enum or ())]) for x in model.fields]
    return [model.has_get_all, *fields, *methods]


def test_the_catalog_has_the_masters_data_model() -> None:
    for model in CLASSES:
        assert outline(model_of(model.name)) == outline(model)


class CountingClient:
    """Calls an in-process pool, and counts the records that its listings return."""

    def __init__(self, teams: Teams) -> None:
        self._pool, self.listed = teams.pool, 0

    def call(self, method: str, *values: Any) -> Any:
        try:
            result = self._pool.call(method, *values)
        except Refused as refusal:
            raise ApiError(refusal.description) from None
        self.listed += len(result) if "get_all_records" in method else 0
        return result


@pytest.fixture(scope="module")
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        for vm, name in ((made.web, "first"), (made.web, 'a "b"'), (made.db, "web")):
            made.pool.call("VM.snapshot", vm, name)
        made.pool.call("VM.start", made.web, False, False)
        yield made


@pytest.mark.parametrize(
    ("line", "found", "listed"),
    [
        ("snapshot snapshot-of={web}", 2, 2),
        ("snapshot snapshot-of=00000000-0000-4000-8000-000000000000", 0, 0),
        ("vm power-state=running", 1, 1),
        ("vm name-label=web memory-static-max=1", 0, 0),
        ("vbd vm-uuid={web}", 1, 1),
        ("vbd vm-name-label=web", 2, 2),
        ('snapshot name-label=a_"b"', 1, 3),
        ("snapshot resident-on=<not_in_database>", 3, 3),
    ],
)
def test_the_pool_sends_only_the_candidates(
    teams: Teams, line: str, found: int, listed: int
) -> None:
    name, *words = line.format(web=teams.pool.record("VM", teams.web)["uuid"]).split()
    arguments = parse_arguments([x.replace("_", " ") for x in words])
    client = cast("PoolClient", counting := CountingClient(teams))
    records = matching_records(client, ValueFormatter(client), XE_CLASSES[name], arguments)
    assert (len(records), counting.listed) == (found, listed)


def test_a_long_list_reads_only_the_names_of_its_vms(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("vmpool.cli.xe.values.SINGLE_READS_MAX", 0)
    formatter = ValueFormatter(cast("PoolClient", counting := CountingClient(teams)))
    names = [formatter.lookup(x, "VM", "name_label") for x in (teams.web, "OpaqueRef:gone")]
    assert (names, counting.listed) == (["web", NOT_IN_DATABASE], 0)
