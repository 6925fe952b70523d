"""Reads a scenario from a TOML file. docs/reference/scenarios.md describes the format.

Every key and value is validated before anything runs. An error is a single line with the file, the
location and the allowed values.
"""

import math
import shlex
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from pool_master.core.api.classes import CLASS_BY_NAME, method_table
from pool_master.core.log.events import EVENT_TYPES
from pool_master.core.schema.datamodel import ApiMethod, Qualifier
from shared.process.documents import TOML_BYTES_MAX, parse_toml
from shared.process.text_files import read_text_file
from shared.schedules.durations import parse_duration
from vmpool.simulator.faults.verbs import Action
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.scenarios.actions import ALL_FAULTS, POWER_CUT, ROLES, VERBS
from vmpool.simulator.scenarios.real_names import RealNames
from vmpool.simulator.scenarios.scenario import (
    DOWNTIME_LIMIT,
    Call,
    PoolSpec,
    Scenario,
    Step,
    VmSpec,
    split_key,
)

SCENARIO_DIRECTORY: Final = Path(__file__).parent
TIMES: Final[tuple[str, ...]] = ("at", "by", "until")
ACTION_KEYS: Final[tuple[str, ...]] = ("do", "end", "call", "settle")
# The step keys that are valid only together with `do`, and only together with `call`.
WITH_DO: Final = ("lasts",)
WITH_CALL: Final = ("with", "fails", "gives", "as", "client", "later")
STEP_KEYS: Final = (*TIMES, *ACTION_KEYS, *WITH_DO, *WITH_CALL)
HOSTS: Final = range(1, 65)
MASTERS: Final = range(1, 10)
# The XenAPI class of each kind of object with fields, and the additional fields that only scenarios
# have.
CLASSES: Final = {"vm": "VM", "host": "host", "pool": "pool"}
EXTRA_FIELDS: Final = {
    "vm": ("starts", "alerts"),
    "host": ("lost_count", "alerts"),
    "pool": ("alerts",),
}
STATES: Final = {
    "vm": ("Running", "Halted", "Paused", "Suspended", "stranded", "gone"),
    "host": ("live", "unreachable", "lost", "gone"),
    "master": ("leader", "standby", "down"),
}


class ScenarioError(Exception):
    """A scenario is missing or invalid. The message names the location and the problem."""


def scenario_names() -> list[str]:
    """Return the sorted names of the built-in scenarios."""
    return sorted(path.stem for path in SCENARIO_DIRECTORY.glob("*.toml"))


def load_scenario(name_or_path: str, real_pool: Incident | None = None) -> Scenario:
    """Load a built-in scenario by its name, or a scenario from a path that ends in `.toml`.

    With `real_pool`, the scenario runs on that pool, and uses the names of its machines and VMs.

    Raises:
        ScenarioError: the scenario does not exist, cannot be read, or is invalid.
    """
    path = Path(name_or_path)
    if path.suffix != ".toml":
        path = SCENARIO_DIRECTORY / f"{name_or_path}.toml"
        if not path.is_file():
            known = ", ".join(scenario_names())
            raise ScenarioError(
                f"unknown scenario {name_or_path}; specify a .toml file, 'all', or one of: {known}"
            )
    try:
        text = read_text_file(path, TOML_BYTES_MAX)
    except OSError as error:
        raise ScenarioError(f"{path} cannot be read: {error.strerror}") from error
    return read_scenario(text, path.name, real_pool=real_pool)


def read_scenario(text: str, file: str, *, real_pool: Incident | None = None) -> Scenario:
    """Parse the TOML text of a scenario. `file` provides its name, and is used in errors.

    Raises:
        ScenarioError: the scenario is invalid.
    """
    try:
        tables = parse_toml(text)
    except ValueError as error:
        raise ScenarioError(f"{file}: invalid TOML: {error}") from error
    try:
        return _Reader(Path(file).stem, tables, real_pool).read()
    except _Invalid as invalid:
        raise ScenarioError(f"{file}: {invalid}") from None


class _Invalid(Exception):
    """An error at a location in a scenario. The caller adds the name of the file."""

    def __init__(self, location: str, problem: str, allowed: Iterable[object] = ()) -> None:
        arguments = ", ".join(map(str, allowed))
        super().__init__(
            f"{location}: {problem}" + (f"; allowed: {arguments}" if arguments else "")
        )


class _Reader:
    def __init__(self, name: str, table: dict[str, Any], real_pool: Incident | None) -> None:
        self._name = name
        self._real_pool = real_pool
        self._real_names = RealNames() if real_pool is None else RealNames.of(real_pool)
        self._table = table
        self._names: dict[str, list[str]] = {}

    def read(self) -> Scenario:
        table = self._table
        _check_keys(table, ("title", "pool", "vms", "steps", "end"), "the file")
        title = _get_typed(table, "title", str, "")
        if not title:
            raise _Invalid("title", "missing", ["a one-line description of the test"])
        pool = _parse_pool(_get_typed(table, "pool", dict, {}))
        steps = _get_typed(table, "steps", list, [])
        if not steps:
            raise _Invalid("steps", "missing", ["a list of tables"])
        vms = self._define_pool(pool) if self._real_pool is None else self._use_real_pool()
        self._names["result"] = [x["as"] for x in steps if isinstance(x, dict) and "as" in x]
        return Scenario(
            name=self._name,
            title=title,
            pool=pool,
            vms=vms,
            steps=tuple(self._parse_step(number, step) for number, step in enumerate(steps, 1)),
            end=self._parse_expectations(_get_typed(table, "end", dict, {}), "end"),
            real_pool=self._real_pool,
        )

    def _define_pool(self, pool: PoolSpec) -> tuple[VmSpec, ...]:
        """Record the names of the pool that the scenario creates, and return its VMs."""
        hosts = [f"host{n}" for n in range(1, pool.hosts + 1)]
        masters = [f"master{n}" for n in range(1, pool.masters + 1)]
        self._names = {"host": hosts, "master": masters, "who": hosts + masters}
        tables = _get_typed(self._table, "vms", dict, {})
        vms = tuple(self._parse_vm(name, vm) for name, vm in tables.items())
        self._names["vm"] = [vm.name for vm in vms]
        return vms

    def _use_real_pool(self) -> tuple[VmSpec, ...]:
        """Record the names of the real pool, and return no VMs to create."""
        defined = [f"pool.{key}" for key in self._table.get("pool", {}) if key != "seed"]
        if "vms" in self._table or defined:
            problem = "cannot be combined with --from-log, which defines the pool and its VMs"
            raise _Invalid(defined[0] if defined else "vms", problem)
        real = self._real_names
        self._names = {
            "host": list(real.hosts),
            "machine": list(real.machines),
            "master": list(real.masters),
            "who": [*real.hosts, *real.masters],
            "vm": list(real.vms),
        }
        return ()

    def _check_unambiguous(self, name: Any, location: str) -> None:
        if isinstance(name, str) and (uuids := self._real_names.ambiguous.get(name)):
            raise _Invalid(location, f"the name {name} is ambiguous, so use a UUID", uuids)

    def _parse_vm(self, name: str, table: Any) -> VmSpec:
        location = f"vms.{name}"
        if not isinstance(table, dict):
            raise _Invalid(location, "not a table")
        if name in (*self._names["who"], "pool", "log", "null"):
            raise _Invalid(location, "reserved name")
        own = {key: table[key] for key in ("on", "memory_mib", "load") if key in table}
        rest = {key: value for key, value in table.items() if key not in own}
        settable = [
            x.name for x in CLASS_BY_NAME["VM"].fields if x.qualifier is not Qualifier.RUNTIME
        ]
        _check_keys(rest, ("on", "memory_mib", "load", *settable), location)
        if "on" in own:
            self._check_argument("host", own["on"], f"{location}.on")
        _get_typed(own, "memory_mib", int, 0)
        _get_typed(own, "load", float, 0.0)
        return VmSpec(name=name, fields=rest, **own)

    # --- steps

    def _parse_step(self, number: int, table: Any) -> Step:
        location = f"step {number}"
        if not isinstance(table, dict):
            raise _Invalid(location, "not a table")
        _check_key_combination(table, location)
        times = {
            key: _parse_duration(table[key], f"{location}, {key}") for key in TIMES if key in table
        }
        expectations = {key: value for key, value in table.items() if key not in STEP_KEYS}
        lasts = _parse_duration(table["lasts"], f"{location}, lasts") if "lasts" in table else None
        return Step(
            number=number,
            action=self._parse_action(table["do"], f"{location}, do") if "do" in table else None,
            ends=self._parse_end(table["end"], f"{location}, end") if "end" in table else None,
            lasts=lasts,
            settle=_parse_duration(table["settle"], f"{location}, settle")
            if "settle" in table
            else None,
            call=self._parse_call(table, location) if "call" in table else None,
            expectations=self._parse_expectations(expectations, location),
            text=", ".join(f"{key} = {value!r}" for key, value in table.items()),
            **times,
        )

    def _parse_end(self, text: Any, location: str) -> Action:
        return ALL_FAULTS if text == "all" else self._parse_action(text, location)

    def _parse_action(self, text: Any, location: str) -> Action:
        if not isinstance(text, str) or not text.split():
            raise _Invalid(location, f"{text!r} is not an action", VERBS)
        name, *arguments = _split_words(text, location)
        verb = VERBS.get(name)
        if verb is None:
            raise _Invalid(location, f"unknown action {name}", VERBS)
        if not verb.required_count <= len(arguments) <= len(verb.kinds):
            is_split = any(
                " " in x and x in text for x in (*self._names["who"], *self._names["vm"])
            )
            hint = " (put a name with spaces in single quotes)" if is_split else ""
            usage = " ".join((name, *verb.usage))
            raise _Invalid(location, f"wrong number of arguments for {name}{hint}", [usage])
        is_machine = name == POWER_CUT and self._real_pool is not None
        arguments = [self._real_names.machine_names.get(x, x) for x in arguments]
        for kind, argument in zip(
            ("machine",) if is_machine else verb.kinds, arguments, strict=False
        ):
            self._check_argument(kind, argument, location)
        return Action(name, tuple(arguments))

    def _check_argument(self, kind: str, argument: Any, location: str) -> None:
        if kind == "number":
            if _parse_number(argument) is None:
                raise _Invalid(location, f"{argument} is not a number")
            return
        allowed = self._names.get(kind, kind.split("|"))
        if kind in {"master", "who"}:
            allowed = [*allowed, *ROLES]
        if argument not in allowed:
            if kind == "vm":
                self._check_unambiguous(argument, location)
            problem = (
                f"unknown {'host or master' if kind == 'who' else kind} {argument}"
                if kind in self._names
                else f"invalid argument {argument}"
            )
            raise _Invalid(location, problem, self._without_uuids(allowed) or ["none"])

    def _without_uuids(self, names: list[str]) -> list[str]:
        """Return the names for an error message, which omits the UUIDs of a real pool's objects."""
        return [name for name in names if name not in self._real_names.uuids]

    def _parse_call(self, table: dict[str, Any], location: str) -> Call:
        arguments = _split_words(_get_typed(table, "call", str, ""), f"{location}, call")
        for argument in arguments[1:]:
            self._check_unambiguous(argument, f"{location}, call")
        if not arguments:
            raise _Invalid(f"{location}, call", "empty")
        names = [x.name for x in _find_method(arguments[0], f"{location}, call").parameters]
        named = _get_typed(table, "with", dict, {})
        _check_keys(named, names, f"{location}, with")
        if len(arguments) - 1 > len(names):
            raise _Invalid(
                f"{location}, call", f"{arguments[0]} takes {len(names)} arguments", names
            )
        fails = table.get("fails", [])
        return Call(
            method=arguments[0],
            arguments=tuple(arguments[1:]),
            named=named,
            fails=(fails,) if isinstance(fails, str) else tuple(fails),
            gives=table.get("gives"),
            name=_get_typed(table, "as", str, ""),
            client=_get_typed(table, "client", str, ""),
            is_later=_get_typed(table, "later", bool, False),
        )

    # --- expectations

    def _parse_expectations(self, table: dict[str, Any], location: str) -> dict[str, Any]:
        for key, wanted in table.items():
            self._check_unambiguous(key, location)
            name, attribute = split_key(key, self._real_names.refs)
            self._check_unambiguous(name, location)
            kind = self._kind_of(name, location)
            if kind == "vm" and attribute == DOWNTIME_LIMIT:
                self._check_downtime_limit(wanted, f"{location}, {key}")
            elif attribute:
                _check_attribute(kind, attribute, f"{location}, {key}")
            elif not isinstance(wanted, str):
                raise _Invalid(f"{location}, {key}", f"{wanted!r} is not a string")
            else:
                for state in wanted.split(" or "):
                    self._check_state(kind, state.split(), f"{location}, {key}")
        return table

    def _check_downtime_limit(self, limit: Any, location: str) -> None:
        if self._real_pool is None:
            raise _Invalid(location, "needs a real pool, from --from-log")
        if type(limit) not in {int, float} or not 0 <= limit < math.inf:
            raise _Invalid(location, f"{limit!r} is not a number of seconds")

    def _kind_of(self, name: str, location: str) -> str:
        for kind in ("vm", "host", "master", "result"):
            if name in self._names[kind]:
                return kind
        if name not in {"pool", "log"}:
            known = [*self._names["vm"], *self._names["who"], *self._names["result"], "pool", "log"]
            raise _Invalid(location, f"unknown object {name}", self._without_uuids(known))
        return name

    def _check_state(self, kind: str, parts: list[str], location: str) -> None:
        if kind == "result":
            return
        if kind not in STATES:
            raise _Invalid(location, "this object has only fields, and no state", [f"{kind}.FIELD"])
        if not parts or parts[0] not in STATES[kind]:
            raise _Invalid(location, f"unknown state {' '.join(parts)}", STATES[kind])
        where = parts[1:]
        hosts = self._without_uuids(self._names["host"])
        is_host_clause = where[:1] in (["on"], ["off"]) and " ".join(where[1:]) in hosts
        if where and not (kind == "vm" and is_host_clause):
            raise _Invalid(location, f"invalid location {' '.join(where)}", ["on HOST", "off HOST"])


def _parse_pool(table: dict[str, Any]) -> PoolSpec:
    defaults = PoolSpec()
    _check_keys(table, [x.name for x in fields(PoolSpec)], "pool")
    for name, value in table.items():
        wanted = type(getattr(defaults, name))
        is_whole_number = wanted is float and type(value) is int
        if type(value) is not wanted and not is_whole_number:
            raise _Invalid(f"pool.{name}", f"{value!r} is not of type {wanted.__name__}")
    pool = PoolSpec(**table)
    for name, number, allowed in (("hosts", pool.hosts, HOSTS), ("masters", pool.masters, MASTERS)):
        if number not in allowed:
            problem = f"{number} is out of range"
            raise _Invalid(f"pool.{name}", problem, [f"{allowed[0]} to {allowed[-1]}"])
    return pool


def _check_key_combination(table: dict[str, Any], location: str) -> None:
    for choice in (ACTION_KEYS, TIMES):
        if len(found := [key for key in choice if key in table]) > 1:
            raise _Invalid(
                location, f"{' and '.join(found)} in one step", [f"one of {', '.join(choice)}"]
            )
    for owner, keys in (("do", WITH_DO), ("call", WITH_CALL)):
        if owner not in table and (found := [key for key in keys if key in table]):
            raise _Invalid(location, f"{' and '.join(found)} without {owner}")
    if "until" in table and any(key in table for key in ACTION_KEYS):
        raise _Invalid(location, "until can only be combined with expectations")
    if not any(key not in TIMES for key in table):
        raise _Invalid(location, "empty", [*ACTION_KEYS, "expected states"])


def _find_method(method: str, location: str) -> ApiMethod:
    found = method_table().get(method.removeprefix("Async."))
    if found is None:
        class_name = method.removeprefix("Async.").split(".")[0]
        similar = [name for name in method_table() if name.startswith(f"{class_name}.")]
        raise _Invalid(location, f"unknown method {method}", similar or CLASS_BY_NAME)
    return found[1]


def _check_attribute(kind: str, attribute: str, location: str) -> None:
    if kind == "log":
        if attribute not in EVENT_TYPES:
            raise _Invalid(location, f"unknown event {attribute}", sorted(EVENT_TYPES))
        return
    if kind not in CLASSES:
        raise _Invalid(location, f"a {kind} has no field {attribute}")
    model, extra = CLASS_BY_NAME[CLASSES[kind]], EXTRA_FIELDS.get(kind, ())
    if model.field(attribute) is None and attribute not in extra:
        names = [field.name for field in model.fields]
        raise _Invalid(location, f"a {model.name} has no field {attribute}", [*extra, *names])


def _parse_duration(value: Any, location: str) -> float:
    """Return the number of seconds in a duration such as "1.5s", "2m" or "1h".

    `location` is the value's position in the scenario, for the error message.

    Raises:
        _Invalid: the value is not a non-negative number followed by a unit.
    """
    if isinstance(value, str) and (seconds := parse_duration(value)) is not None:
        return seconds
    raise _Invalid(location, f"{value!r} is not a duration", ['"5s"', '"0.5s"', '"2m"', '"1h"'])


def _split_words(text: str, location: str) -> list[str]:
    """Split a text at its spaces, except within quotes."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise _Invalid(location, f"{text!r} has an unmatched quote or backslash") from error


def _parse_number(argument: str) -> float | None:
    try:
        return float(argument)
    except ValueError:
        return None


def _check_keys(table: dict[str, Any], allowed: Iterable[str], location: str) -> None:
    allowed = list(allowed)
    for key in table:
        if key not in allowed:
            raise _Invalid(location, f"unknown key {key}", allowed)


def _get_typed(table: dict[str, Any], key: str, wanted: type, default: Any) -> Any:
    value = table.get(key, default)
    if not isinstance(value, wanted):
        raise _Invalid(key, f"{value!r} is not of type {wanted.__name__}")
    return value
