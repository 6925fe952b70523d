"""The resource `vmpool_security_group`: rules that allow traffic of NICs."""

from typing import Final

from shared.network.security_rules import ALLOW_OUTGOING, parse_rule
from vmpool.client.changes import Changes
from vmpool.client.errors import UsageError
from vmpool.provider.schema import (
    IDENTITY,
    STRING,
    STRING_SET,
    Attribute,
    Change,
    Resource,
    State,
    changed,
    to_fields,
)
from vmpool.provider.session import Session

_FIELDS: Final = {"name": "name_label", "description": "name_description", "rules": "rules"}


def _spell(rule: str) -> str:
    try:
        return str(parse_rule(rule))
    except ValueError as error:
        raise UsageError(f"rules cannot contain {rule!r}: {error}") from None


def _review(_session: Session, _prior: State, _config: State, plan: State) -> None:
    for rule in plan["rules"] if isinstance(plan["rules"], list) else ():
        if isinstance(rule, str):
            _spell(rule)


def _create(session: Session, plan: State) -> None:
    ref = session.run("security_group.create", to_fields(plan, _FIELDS))
    plan["id"] = session.call("security_group.get_uuid", ref)


def _read(session: Session, ref: str, _state: State) -> State:
    record = session.call("security_group.get_record", ref)
    return {name: record[field] for name, field in _FIELDS.items()}


def _update(session: Session, ref: str, prior: State, plan: State) -> None:
    changes = Changes()
    for field, value in to_fields(changed(prior, plan), _FIELDS).items():
        changes.add(f"security_group.set_{field}", ref, value)
    session.apply(changes)


def _delete(session: Session, ref: str, _state: State) -> None:
    session.run("security_group.destroy", ref)


SECURITY_GROUP: Final = Resource(
    class_name="security_group",
    attributes={
        **IDENTITY,
        "name": Attribute(STRING, Change.REPLACE, is_required=True, spelling=str.strip),
        "description": Attribute(STRING, default=""),
        "rules": Attribute(
            STRING_SET,
            default=[ALLOW_OUTGOING],
            spelling=_spell,
            is_same=lambda recorded, configured: {*map(_spell, recorded)} == {*configured},
        ),
    },
    review=_review,
    create=_create,
    read=_read,
    update=_update,
    delete=_delete,
)
