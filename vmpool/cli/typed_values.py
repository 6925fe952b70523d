"""Lets every command accept the usual spellings of a value. A parameter's metavar gives its kind.

xe's syntax has no such parameters, and passes values on unchanged, as XenServer's xe does.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from shared.limits.spellings import normalize_location, normalize_mac
from shared.schedules.durations import parse_duration
from vmpool.client.errors import UsageError

_LOCAL_PATHS: Final = ("FILE", "DIR", "DIR|S3_URL", "NAME|FILE|all", "TARGET")
_LOCATIONS: Final = ("LOCATION", "SERVER:/PATH", "SERVER:/PATH|DIR", "STORE")
_UNIT_S: Final = {"SECONDS": 1, "HOURS": 3_600}
# These select by an exact name, which another program may have given surrounding spaces.
_EXACT_NAMES: Final = (("import", "--only"), ("adopt", "--vm"), ("remove-tag", "tags"))


def accept_usual_spellings(command: Any) -> None:
    """Make the parameters of a click command and its subcommands convert their text first."""
    for parameter in command.params:
        if convert := _converter(command.name, parameter):
            parameter.type_cast_value = partial(_cast, parameter.type_cast_value, convert)
    for subcommand in getattr(command, "commands", {}).values():
        accept_usual_spellings(subcommand)


def _converter(command: str, parameter: Any) -> Callable[[str], str] | None:
    kind = (parameter.metavar or "").strip("[].")
    if kind in _LOCAL_PATHS or parameter.type.name in {"path", "file", "directory"}:
        return os.path.expanduser  # A shell does not expand --option=~/file.
    if kind in _UNIT_S:
        return partial(_count_of_units, _UNIT_S[kind])
    is_new_user = (kind, command) == ("USER", "create")
    if (kind in {"NAME", "TAG"} or is_new_user) and (
        command,
        parameter.opts[0],
    ) not in _EXACT_NAMES:
        return partial(_trim, "tag" if kind == "TAG" else "name", parameter.required)
    return normalize_location if kind in _LOCATIONS else {"MAC": normalize_mac}.get(kind)


def _cast(
    cast: Callable[[Any, Any], Any], convert: Callable[[str], str], context: Any, value: Any
) -> Any:
    if isinstance(value, list | tuple):
        return cast(context, [convert(x) if isinstance(x, str) else x for x in value])
    return cast(context, convert(value) if isinstance(value, str) else value)


def _count_of_units(unit_s: int, text: str) -> str:
    """Return a duration such as 2m as a number of units, and other text unchanged."""
    seconds = parse_duration(text)
    return text if seconds is None else f"{seconds / unit_s:.6f}".rstrip("0").rstrip(".")


def _trim(noun: str, is_required: bool, text: str) -> str:
    """Remove surrounding spaces. An optional value may be empty, which means that it is omitted."""
    if not text.strip() and (text or is_required):
        raise UsageError(f"the {noun} is empty or has only spaces: specify a {noun}")
    return text.strip()
