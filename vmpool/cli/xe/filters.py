"""Translates xe's filters into an expression for get_all_records_where.

The pool then sends only the candidates. The expression may match more records than the filters do,
so the caller still compares each record as xe displays it.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from pool_master.core.schema.datamodel import Kind
from vmpool.cli.xe.object_params import Param
from vmpool.cli.xe.xe_classes import XeClass
from vmpool.client.errors import ApiError
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import PoolClient

# These keep an expression within the pool's limits on its length and its comparisons.
TEXT_CHARACTERS_MAX: Final = 200
ALTERNATIVES_MAX: Final = 10
FILTERS_MAX: Final = 8
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_PLAIN_TEXT: Final = re.compile(rf'[^"\\\x00-\x1f]{{0,{TEXT_CHARACTERS_MAX}}}')


def expression_for(
    client: PoolClient,
    xe_class: XeClass,
    only: Mapping[str, bool],
    filters: Iterable[tuple[Param, str]],
) -> str:
    """Return an expression that every record matches which has `only` and passes the `filters`."""
    terms = [f'field "{name}" = "{str(value).lower()}"' for name, value in only.items()]
    for param, value in [*filters][:FILTERS_MAX]:
        with suppress(ApiError):  # The class may have no lookup, or the user no right to it.
            if (texts := _possible_texts(client, xe_class, param, value)) is not None:
                alternatives = " or ".join(f'field "{param.member}" = "{x}"' for x in texts)
                terms.append(f"({alternatives})" if len(texts) > 1 else alternatives or "false")
    return " and ".join(terms) or "true"


def _possible_texts(
    client: PoolClient, xe_class: XeClass, param: Param, value: str
) -> list[str] | None:
    """Return the texts that the parameter's field can have if xe shows `value`; None if unknown."""
    field = xe_class.model.field(param.member)
    # Values such as <not in database> stand for several others.
    if field is None or value.startswith("<") or not _PLAIN_TEXT.fullmatch(value):
        return None
    kind = field.type
    if kind.kind is Kind.REF and param.is_own and kind.name and _UUID.fullmatch(value):
        return [*filter(None, [find_by_uuid(client, kind.name, value)])]
    if kind.kind is Kind.REF and not param.is_own and param.name.endswith("-name-label"):
        named: list[str] = client.call(f"{kind.name}.get_by_name_label", value)
        return named if len(named) <= ALTERNATIVES_MAX else None
    if param.is_own and kind.enum is not None:
        return [x.value for x in kind.enum if x.value.casefold() == value.casefold()]
    return [value] if param.is_own and kind.kind in {Kind.STRING, Kind.INT, Kind.BOOL} else None
