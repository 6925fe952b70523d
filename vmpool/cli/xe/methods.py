"""Runs API methods as xe commands: `<class>-<method> key=value`.

Parameters, types and defaults come from the data model, so every new API method is automatically an
xe command. The names in which xe differs from the API are in spellings.py.
"""

from dataclasses import dataclass
from typing import Any

from pool_master.core.schema.datamodel import (
    MANDATORY,
    ApiMethod,
    ClassModel,
    Kind,
    MethodKind,
    Parameter,
)
from shared.xenapi.virtual_hardware import CERTIFICATE_UPDATE_WARNING
from vmpool.cli.xe.api_model import CLASS_NAMES
from vmpool.cli.xe.arguments import Arguments
from vmpool.cli.xe.object_params import params_of
from vmpool.cli.xe.params import print_record
from vmpool.cli.xe.selection import for_each, select
from vmpool.cli.xe.spellings import DEFAULTS, IGNORED, KEYS
from vmpool.cli.xe.values import ValueFormatter, fold, format_minimal, parse, to_json_value
from vmpool.cli.xe.xe_classes import XeClass
from vmpool.client.confirmation import confirm, confirm_edit
from vmpool.client.errors import UsageError
from vmpool.client.local_disks import list_losses_of
from vmpool.client.output.render import Terminal, print_raw
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.vm_record import vm_record


@dataclass(frozen=True, slots=True)
class Call:
    """An API method to call, with the options for handling its result.

    Attributes:
        is_confirmed: Whether --yes was given.
    """

    xe_class: XeClass
    api_method: ApiMethod
    is_minimal: bool
    is_confirmed: bool = False

    @property
    def method(self) -> str:
        """The full name of the method, such as "VM.start"."""
        return f"{self.xe_class.model.name}.{self.api_method.name}"


def run_method(
    client: PoolClient,
    terminal: Terminal,
    xe_class: XeClass,
    api_method: ApiMethod,
    arguments: Arguments,
) -> None:
    """Call an API method for each object that the arguments select, and print the results.

    A method that takes no object of its class is called once. xe's parameter names and defaults are
    applied first (spellings.py). A long-running operation runs as a task with a progress bar. An
    edit that would delete restore points must be confirmed, unless --yes was given. For a method
    that creates an object, its UUID is printed.

    Raises:
        UsageError: A parameter is missing or unknown.
    """
    method = f"{xe_class.model.name}.{api_method.name}"
    arguments = arguments.renamed(KEYS.get(method, {})).without(*IGNORED.get(method, ()))
    arguments = arguments.with_defaults(DEFAULTS.get(method, {}))
    if method == "VM.update_secureboot_certificates_on_boot":
        terminal.print_note(CERTIFICATE_UPDATE_WARNING, "yellow")
    call = Call(xe_class, api_method, arguments.is_minimal, arguments.is_yes)
    self_parameter, others = _split_self_parameter(xe_class.model, api_method)
    if self_parameter is None:
        _call_and_print(client, terminal, call, bind_parameters(client, call, others, arguments))
        return
    own_keys = [key for other in others for key in _keys(other)]
    named = arguments.renamed({fold(self_parameter.name): "uuid"})
    refs, rest = select(client, xe_class, named, own_keys=own_keys)
    values = bind_parameters(client, call, others, rest)
    for_each(
        client, xe_class, refs, lambda ref: _call_and_print(client, terminal, call, [ref, *values])
    )


def creates_object(api_method: ApiMethod) -> bool:
    """Return whether a method returns a reference and is not a getter."""
    return api_method.returns.kind is Kind.REF and not api_method.name.startswith("get_")


def _split_self_parameter(
    model: ClassModel, api_method: ApiMethod
) -> tuple[Parameter | None, tuple[Parameter, ...]]:
    """Return the parameter for the object itself (or None), and the other parameters.

    The object's parameter is the first one, if it is a reference to the class `model`.
    """
    first = api_method.parameters[0] if api_method.parameters else None
    if first is None or first.type.kind is not Kind.REF or first.type.name != model.name:
        return None, api_method.parameters
    return first, api_method.parameters[1:]


def bind_parameters(
    client: PoolClient, call: Call, expected: tuple[Parameter, ...], arguments: Arguments
) -> list[Any]:
    """Convert xe arguments to the positional values of the parameters `expected`.

    Trailing optional parameters that were not given are omitted. A required map defaults to {}, and
    a required boolean to False.

    Raises:
        UsageError: Another required parameter is missing, or an argument is unknown.
    """
    remaining, members = dict(arguments.values), dict(arguments.members)
    values: list[Any] = []
    count = 0
    known = ", ".join(fold(one.name) for one in expected) or "no other parameters"
    for parameter in expected:
        is_given, value = _pop_value(client, call.xe_class.model, parameter, remaining, members)
        if not is_given and parameter.default is MANDATORY and value is MANDATORY:
            raise UsageError(
                f"{call.method} requires {fold(parameter.name)}=… (it accepts {known})"
            )
        values.append(parameter.default if value is MANDATORY else value)
        if is_given or parameter.default is MANDATORY:
            count = len(values)
    if unknown := [*remaining, *members]:
        raise UsageError(f"{call.method} has no parameter {unknown[0]} (it accepts {known})")
    return values[:count]


def _keys(parameter: Parameter) -> tuple[str, ...]:
    """Return the keys that a parameter accepts: its name, plus <name>-uuid for a reference."""
    name = fold(parameter.name)
    return (name, f"{name}-uuid") if parameter.type.kind is Kind.REF else (name,)


def _pop_value(
    client: PoolClient,
    model: ClassModel,
    parameter: Parameter,
    remaining: dict[str, str],
    members: dict[str, dict[str, str]],
) -> tuple[bool, Any]:
    """Remove the xe arguments for one API parameter from the dictionaries, and parse them.

    `remaining` has the unused key=value arguments, and `members` the map:key=value arguments. A
    record parameter consumes all arguments that name fields of `model`, and always counts as given.

    Returns:
        Whether the parameter was given, and its value. If it was not given, the value is {} for a
        map, False for a required boolean, and otherwise the marker MANDATORY.
    """
    name = fold(parameter.name)
    key = next((key for key in _keys(parameter) if key in remaining), None)
    match parameter.type.kind:
        case Kind.RECORD:
            return True, _pop_record(client, model, remaining, members)
        case Kind.MAP:
            text, more = remaining.pop(name, ""), members.pop(name, {})
            is_given = bool(text or more)
            return is_given, {**parse(client, text, parameter.type, name), **more}
        case Kind.BOOL if key is None:
            return False, False if parameter.default is MANDATORY else MANDATORY
        case _ if key is not None:
            return True, parse(client, remaining.pop(key), parameter.type, key)
        case _:
            return False, MANDATORY


def _pop_record(
    client: PoolClient,
    model: ClassModel,
    remaining: dict[str, str],
    members: dict[str, dict[str, str]],
) -> dict[str, Any]:
    """Build a record for `create` from the arguments that name fields, and remove them.

    A reference field also accepts <field>-uuid=. Arguments of the form field:key=value add entries
    to a map, or their keys form a set. A VM record is completed with defaults by `vm_record`.
    """
    given: dict[str, Any] = {}
    for field in model.fields:
        name = fold(field.name)
        for key in (f"{name}-uuid", name) if field.type.kind is Kind.REF else (name,):
            if key in remaining:
                given[field.name] = parse(client, remaining.pop(key), field.type, key)
        if name in members and field.type.kind is Kind.SET:
            given[field.name] = [*members.pop(name)]
        elif name in members:
            given[field.name] = {**given.get(field.name, {}), **members.pop(name)}
    return (
        vm_record(base={"actions_after_crash": "destroy", **given}) if model.name == "VM" else given
    )


def _call_and_print(client: PoolClient, terminal: Terminal, call: Call, values: list[Any]) -> None:
    api_method = call.api_method
    is_new = creates_object(api_method)
    task = ""
    confirm_edit(client, call.method, *values, is_confirmed=call.is_confirmed)
    if losses := list_losses_of(client, call.method, *values):
        confirm(losses, is_confirmed=True)  # Scripts for xe expect no prompt.
    if api_method.kind is MethodKind.OPERATION and api_method.has_async:
        value, task = run_with_progress(client, terminal, call.method, *values)
    else:
        value = client.call(call.method, *values)
    if is_new and value != NULL:
        value = client.call(f"{api_method.returns.name}.get_uuid", value)
    if terminal.is_json and task:
        terminal.print_json(
            {"status": "success", "task": task, **({"uuid": value} if is_new else {})}
        )
    elif terminal.is_json:
        terminal.print_json(to_json_value(value, api_method.returns))
    elif is_new and value != NULL:
        print_raw(value)
    else:
        _print_result(client, value, api_method, is_minimal=call.is_minimal)


def run_with_progress(
    client: PoolClient, terminal: Terminal, method: str, *values: Any
) -> tuple[str, str]:
    """Run a method as a task with a progress bar. Return its result and the task's UUID."""
    result = run_command_task(client, terminal, method, *values, label=method)
    assert result is not None, "the task was awaited"
    return result.value, result.uuid


def _print_result(
    client: PoolClient, value: Any, api_method: ApiMethod, *, is_minimal: bool
) -> None:
    formatter = ValueFormatter(client)
    kind = api_method.returns
    if kind.kind is Kind.VOID or value == NULL:
        return
    if kind.kind is Kind.RECORD and kind.name in CLASS_NAMES:
        print_record(formatter, value, params_of(kind.name))
    elif kind.kind is Kind.SET and kind.item is not None and kind.item.kind is not Kind.MAP:
        shown = [formatter.show(item, kind.item) for item in value]
        print_raw(format_minimal(shown) if is_minimal else ", ".join(shown))
    elif kind.kind is Kind.SET:
        for item in value:
            print_raw("\n".join(f"{key}: {entry}" for key, entry in item.items()), end="\n\n")
    else:
        print_raw(formatter.show(value, kind))
