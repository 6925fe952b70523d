"""The xe commands that every class has: list, param-list, param-get, param-set, etc.

The output matches xe exactly, including whitespace, because scripts parse it. The fields, their
types and their writability come from the data model.
"""

from collections.abc import Callable
from typing import Any, Final

from pool_master.core.schema.datamodel import STRING, Field, Kind
from pool_master.core.schema.ignored_values import describe_ignored
from shared.process.control_characters import sanitize_line
from vmpool.cli.xe.api_model import has_flags
from vmpool.cli.xe.arguments import Arguments
from vmpool.cli.xe.filters import expression_for
from vmpool.cli.xe.object_params import Param, params_of
from vmpool.cli.xe.values import ValueFormatter, fold, format_minimal, parse, to_json_value
from vmpool.cli.xe.xe_classes import XeClass
from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm_edit
from vmpool.client.errors import ApiError, OperationError, UsageError
from vmpool.client.lookup import find
from vmpool.client.output.records import plain_record
from vmpool.client.output.render import Terminal, print_raw
from vmpool.client.pool_client import PoolClient

INDENT: Final = 4
CONTAINS: Final = "contains"
Records = dict[str, dict[str, Any]]

_DYNAMIC_LIMITS: Final = ("set_memory_dynamic_min", "set_memory_dynamic_max")


def list_records(
    client: PoolClient, terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-list [params=…] [field=value…]: list the matching objects."""
    formatter = ValueFormatter(client)
    records = matching_records(client, formatter, xe_class, arguments.without("params"))
    params = select_params(xe_class, arguments.values.get("params", "")) or xe_class.default_params
    show_records(terminal, formatter, xe_class, records, params, is_minimal=arguments.is_minimal)


def matching_records(
    client: PoolClient, formatter: ValueFormatter, xe_class: XeClass, arguments: Arguments
) -> Records:
    """Fetch the records of a class, and return those that pass all filters, by reference.

    A filter in `arguments` has the form field=value, map:key=value or set:contains=value. Field
    values are compared in xe's output format, and enums in any letter case. The restrictions in
    `xe_class.only` also apply, unless a filter names the same field.

    Raises:
        UsageError: A field does not exist, or the class cannot be listed.
    """
    if not xe_class.model.has_get_all:
        raise UsageError(f"{xe_class.model.name} cannot be listed")
    filters = [(xe_class.param(key), value) for key, value in arguments.values.items()]
    members = [(xe_class.param(key), pairs) for key, pairs in arguments.members.items()]
    named = {param.field.name for param, _ in filters}
    only = {name: value for name, value in xe_class.only.items() if name not in named}
    expression = expression_for(client, xe_class, only, filters)
    found = client.call(f"{xe_class.model.name}.get_all_records_where", expression)
    return {
        ref: record
        for ref, record in found.items()
        if all(record[name] == value for name, value in only.items())
        and all(_value_matches(formatter, record, *condition) for condition in filters)
        and all(_members_match(formatter, record, *condition) for condition in members)
    }


def _value_matches(
    formatter: ValueFormatter, record: dict[str, Any], param: Param, value: str
) -> bool:
    shown = param.format_value(formatter, record)
    is_enum = param.field.type.kind is Kind.ENUM
    return shown.casefold() == value.casefold() if is_enum else shown == value


def _members_match(
    formatter: ValueFormatter, record: dict[str, Any], param: Param, members: dict[str, str]
) -> bool:
    """Return whether a map has all entries of `members`, or a set has its "contains" value.

    Raises:
        UsageError: The parameter is neither a map nor a set that is filtered with "contains".
    """
    kind = param.field.type
    match kind.kind:
        case Kind.MAP:
            entries = param.read(formatter, record) or {}
            return all(entries.get(key) == value for key, value in members.items())
        case Kind.SET if [*members] == [CONTAINS]:
            shown = [
                formatter.show(x, kind.item or STRING) for x in param.read(formatter, record) or ()
            ]
            return members[CONTAINS] in shown
        case _:
            raise UsageError(
                f"{param.name} is not a map. To filter by a member of a set, use "
                f"{param.name}:{CONTAINS}=…"
            )


def select_params(xe_class: XeClass, names: str) -> tuple[Param, ...]:
    """Return the parameters in the comma-separated `names` (params=), in xe's order.

    "none" and "" select no parameter, and "all" selects all except the computed ones.

    Raises:
        UsageError: A name is unknown.
    """
    known = params_of(xe_class.model.name)
    if names == "none":
        return ()
    if names == "all":
        return tuple(param for param in known if not param.is_computed)
    wanted = {xe_class.param(name.strip()).name for name in names.split(",") if name.strip()}
    return tuple(param for param in known if param.name in wanted)


def show_records(
    terminal: Terminal,
    formatter: ValueFormatter,
    xe_class: XeClass,
    records: Records,
    params: tuple[Param, ...],
    *,
    is_minimal: bool,
) -> None:
    """Print records like xe's list commands.

    With `is_minimal`, only the first parameter of each is printed, separated by commas. JSON output
    has the complete records, regardless of `params`.
    """
    if terminal.is_json:
        terminal.print_json([{"ref": ref, **plain_record(x)} for ref, x in records.items()])
    elif is_minimal:
        print_raw(
            format_minimal(
                param.format_value(formatter, x) for x in records.values() for param in params[:1]
            )
        )
    else:
        for record in records.values():
            print_record(formatter, record, params)


def print_record(
    formatter: ValueFormatter, record: dict[str, Any], params: tuple[Param, ...]
) -> None:
    """Print a record as "name (flags): value" lines, followed by two empty lines.

    As in xe, all parameter names except the first are right-aligned. Values are sanitized for the
    terminal. Parameters whose field is not in the record are skipped.
    """
    shown = [
        (f"{param.name} ({param.access_flags})", param.format_value(formatter, record))
        for param in params
        if param.member in record
    ]
    width = INDENT + max((len(name) for name, _ in shown), default=0)
    for number, (name, value) in enumerate((name, sanitize_line(value)) for name, value in shown):
        print_raw(f"{name:<{width}}: {value}" if number == 0 else f"{name:>{width}}: {value}")
    print_raw("\n")


def _param_list(
    client: PoolClient, terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-param-list uuid=…: print all parameters of an object."""
    record = client.call(
        f"{xe_class.model.name}.get_record", find_object(client, xe_class, arguments)
    )
    if terminal.is_json:
        terminal.print_json(plain_record(record))
    else:
        print_record(ValueFormatter(client), record, params_of(xe_class.model.name))


def _param_get(
    client: PoolClient, terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-param-get uuid=… param-name=… [param-key=…]: print one value."""
    param, key = _named_param(xe_class, arguments), arguments.values.get("param-key", "")
    kind = param.field.type
    if key and kind.kind is not Kind.MAP:
        raise UsageError(f"param-key: {param.name} is not a map")
    record = client.call(
        f"{xe_class.model.name}.get_record", find_object(client, xe_class, arguments)
    )
    formatter = ValueFormatter(client)
    value = param.read(formatter, record)
    if key:
        if key not in (value or {}):
            raise OperationError(f"{param.name} has no key {key}")
        value, kind = value[key], kind.item or STRING
    if terminal.is_json:
        terminal.print_json(None if value is None else to_json_value(value, kind))
        return
    shown = formatter.show(value, kind) if key else param.format_value(formatter, record)
    print_raw(format_minimal([shown]) if arguments.is_minimal else shown)


def _param_set(
    client: PoolClient, terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-param-set uuid=… name=value… map:key=value…: set parameters.

    All arguments are parsed and confirmed first, and then set together.
    """
    ref = find_object(client, xe_class, arguments)
    calls: list[tuple[Any, ...]] = []
    given: list[tuple[Field, Any]] = []
    changes = Changes(
        force=True
    )  # As in XenAPI, a script may pass through states that cannot start.
    for key, text in arguments.without("uuid", f"{xe_class.name}-uuid").values.items():
        field = _writable_field(xe_class.param(key))
        value = parse(client, text, field.type, key)
        calls.append((f"set_{field.name}", value))
        given.append((field, value))
    for key, members in arguments.members.items():
        field = _writable_field(xe_class.param(key))
        if field.type.kind is not Kind.MAP:
            raise UsageError(f"{key} is not a map")
        if has_flags(
            xe_class.class_name, adder := f"add_to_{field.name}", "accessor", "combinable"
        ):
            calls += ((adder, *member) for member in members.items())
        else:
            current = client.call(f"{xe_class.model.name}.get_{field.name}", ref)
            changes.expect(xe_class.model.name, ref, field.name, current)
            calls.append((f"set_{field.name}", {**current, **members}))
        given.append((field, members))
    if not calls:
        raise UsageError("param-set requires at least one name=value")
    for setter, *values in calls:
        method = f"{xe_class.model.name}.{setter}"
        confirm_edit(client, method, ref, *values, is_confirmed=arguments.is_yes)
    if len(calls) == 1 and not arguments.members:
        client.call(f"{xe_class.model.name}.{calls[0][0]}", ref, calls[0][1])
    else:
        _send_together(client, xe_class, ref, calls, changes)
    for field, value in given:
        _warn_if_ignored(terminal, xe_class, field, value)


def _send_together(
    client: PoolClient, xe_class: XeClass, ref: str, calls: list[tuple[Any, ...]], changes: Changes
) -> None:
    """Call setters in one request.

    Raises:
        UsageError: a setter cannot be combined with others.
    """
    limits = {x[0]: x[1] for x in calls if x[0] in _DYNAMIC_LIMITS}
    for setter, *values in calls:
        name = f"{xe_class.class_name}.{setter}"
        is_combinable = has_flags(xe_class.class_name, setter, "combinable")
        if not is_combinable and len(calls) == 1:
            client.call(name, ref, *values)
        elif not is_combinable:
            raise UsageError(f"set {fold(setter.removeprefix('set_'))} in a command of its own")
        elif len(limits) < len(_DYNAMIC_LIMITS) or setter not in limits:
            changes.add(name, ref, *values)
        elif setter == [*limits][-1]:  # A running guest's memory changes only once per request.
            changes.add("VM.set_memory_dynamic_range", ref, *map(limits.get, _DYNAMIC_LIMITS))
    changes.apply(client)


def _warn_if_ignored(terminal: Terminal, xe_class: XeClass, field: Field, value: Any) -> None:
    """Print the pool's notice about a value without an effect to standard error."""
    if sentence := describe_ignored(xe_class.model.name, field.name, value):
        terminal.print_note(sentence)


def _param_add(
    client: PoolClient, terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-param-add uuid=… param-name=…: add key=value… to a map, or param-key=… to a set."""
    field = _writable_field(_named_param(xe_class, arguments))
    ref = find_object(client, xe_class, arguments)
    match field.type.kind:
        case Kind.MAP:
            entries = [*arguments.as_typed("uuid", f"{xe_class.name}-uuid", "param-name")]
            _add_entries(client, xe_class.model.name, ref, field=field.name, entries=entries)
            _warn_if_ignored(terminal, xe_class, field, dict(entries))
        case Kind.SET if "param-key" in arguments.values:
            key = arguments.values["param-key"]
            client.call(f"{xe_class.model.name}.add_{field.name}", ref, key)
        case _:
            raise UsageError(f"{field.name} is not a set or map, or param-key= is missing")


def _add_entries(
    client: PoolClient, class_name: str, ref: str, *, field: str, entries: list[tuple[str, str]]
) -> None:
    """Add all entries to a map, or none. An existing or repeated key is MAP_DUPLICATE_KEY."""
    method, changes, keys = f"{class_name}.add_to_{field}", Changes(force=True), set[str]()
    if len(entries) == 1:
        client.call(method, ref, *entries[0])
        return
    duplicate = ["MAP_DUPLICATE_KEY", class_name, field, ref]
    for key, value in entries:
        if key in keys:
            raise ApiError([*duplicate, key])
        keys.add(key)
        changes.expect(class_name, ref, f"{field}:{key}", None)  # The call would replace it.
        changes.add(method, ref, key, value)
    try:
        changes.apply(client)
    except ApiError as error:
        if error.code != "CONCURRENT_CHANGE":
            raise
        raise ApiError([*duplicate, error.description[2].partition(":")[2]]) from error


def _param_remove(
    client: PoolClient, _terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-param-remove uuid=… param-name=… param-key=…: remove a map key or set member."""
    field = _writable_field(_named_param(xe_class, arguments))
    ref = find_object(client, xe_class, arguments)
    key = arguments.values.get("param-key")
    verbs = {Kind.MAP: "remove_from", Kind.SET: "remove"}
    if key is None or field.type.kind not in verbs:
        raise UsageError(f"{field.name} is not a set or map, or param-key= is missing")
    if key not in client.call(f"{xe_class.model.name}.get_{field.name}", ref):
        raise OperationError(f"{field.name} does not contain {key}")
    client.call(f"{xe_class.model.name}.{verbs[field.type.kind]}_{field.name}", ref, key)


def _param_clear(
    client: PoolClient, _terminal: Terminal, xe_class: XeClass, arguments: Arguments
) -> None:
    """<class>-param-clear uuid=… param-name=…: set a parameter to its empty value."""
    field = _writable_field(_named_param(xe_class, arguments))
    ref = find_object(client, xe_class, arguments)
    empty: dict[Kind, Any] = {
        Kind.MAP: {},
        Kind.SET: [],
        Kind.STRING: "",
        Kind.REF: "OpaqueRef:NULL",
    }
    if field.type.kind not in empty:
        raise UsageError(f"{field.name} cannot be cleared")
    client.call(f"{xe_class.model.name}.set_{field.name}", ref, empty[field.type.kind])


def find_object(client: PoolClient, xe_class: XeClass, arguments: Arguments) -> str:
    """Return the reference of the object that uuid= or <class>-uuid= names.

    The value may also be a name.

    Raises:
        UsageError: Neither argument is given.
        NotFound: No object matches, or several do.
    """
    values = arguments.values
    if not (uuid := values.get("uuid") or values.get(f"{xe_class.name}-uuid")):
        raise UsageError(f"specify the {xe_class.model.name} with uuid=…")
    return find(client, xe_class.model.name, uuid, xe_class.only)


def _named_param(xe_class: XeClass, arguments: Arguments) -> Param:
    name = arguments.values.get("param-name")
    if not name:
        raise UsageError("specify the parameter with param-name=…")
    return xe_class.param(name)


def _writable_field(param: Param) -> Field:
    if not param.is_writable:
        raise UsageError(f"{param.name} cannot be set")
    return param.field


Action = Callable[[PoolClient, Terminal, XeClass, Arguments], None]
ACTIONS: Final[dict[str, Action]] = {
    "list": list_records,
    "param-list": _param_list,
    "param-get": _param_get,
    "param-set": _param_set,
    "param-add": _param_add,
    "param-remove": _param_remove,
    "param-clear": _param_clear,
}
