"""Builds one call of each API method, aimed at given objects."""

import random
from collections.abc import Iterator
from typing import Any

from pool_master.core.api.classes import method_table
from pool_master.core.schema.datamodel import ApiMethod, Kind, Parameter
from shared.xenapi.enums import Role
from tests.fuzz.pools import typed
from tests.support.scopes import Teams


def calls_on(
    teams: Teams, parts: dict[str, str], classes: set[str], role: Role = Role.VM_POWER_ADMIN
) -> Iterator[tuple[Any, ...]]:
    """Yield a call of each method of these classes that the role has, naming `parts`."""
    for name, (model, method) in method_table().items():
        is_permitted = method.decide and role.includes(method.least_role)
        if is_permitted and model.name in classes:
            yield name, *(_value(teams, method, x, parts) for x in method.parameters)


def _value(teams: Teams, method: ApiMethod, parameter: Parameter, parts: dict[str, str]) -> Any:
    kind = parameter.type
    if kind.kind is Kind.REF and kind.name in parts:
        return parts[kind.name]
    plain: dict[Kind, Any] = {Kind.STRING: "7", Kind.MAP: {}, Kind.SET: [], Kind.BOOL: True}
    plain[Kind.INT] = str(2 << 30) if parameter.name == "size" else "1"
    return (
        plain[kind.kind] if kind.kind in plain else typed(teams, random.Random(method.name), kind)
    )
