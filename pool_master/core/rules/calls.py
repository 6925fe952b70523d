"""The `call` decorator, which declares an API method on the function that implements it.

The function's name, parameters and docstring become those of the API method, so they follow
XenAPI's naming and order. The whole docstring is published, in docs/api and by `xe help`. Notes for
readers of the code belong in comments.

A parameter with a record type (`vm: Vm`) is a reference on the wire. All such parameters are looked
up first, in order, and an unknown reference fails with HANDLE_INVALID. `pool` and `context` are
injected if the function declares them.

A method that the shell implements is declared on the dataclass of its parameters.

Code calls another method as an ordinary function. Tests call by name, as clients do:
`when(ask("VM.pause", vm=VM))`.
"""

import functools
import inspect
from collections.abc import Callable
from dataclasses import field, fields, make_dataclass
from types import ModuleType
from typing import Any, Final, TypeVar, get_type_hints

from pool_master.core.log.context import Context
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.schema.datamodel import ApiMethod, query, wire_type
from pool_master.core.state.pool import TABLE_OF_CLASS, TABLE_TYPES, Pool

Declared = TypeVar("Declared", bound=Callable[..., Any])

_CLASS_OF: Final = {TABLE_TYPES[table]: name for name, table in TABLE_OF_CLASS.items()}
_INJECTED: Final = ("pool", "context")
# The API methods, by the function or dataclass that declares them. Each has its XenAPI class, or ""
# if that is the class of its module.
DECLARED: Final[dict[Any, tuple[str, ApiMethod]]] = {}


def call(
    kind: Callable[..., ApiMethod], *, of: str = "", **row: Any
) -> Callable[[Declared], Declared]:
    """Return a decorator that declares an API method: `@call(command, role=Role.VM_ADMIN)`.

    Args:
        kind: the factory from schema/datamodel.py, such as `command` or `query`.
        of: the method's XenAPI class, if it is not the class of the declaring module.
        row: keyword arguments for `kind`. `result` is a function that takes any of the method's
            parameters and returns the result of a command, such as the new object's reference.
    """

    def declare(declared: Declared) -> Declared:
        is_request = isinstance(declared, type)
        method = kind(declared, **row) if is_request else build_method(kind, declared, **row)
        DECLARED[declared] = of, method
        return declared

    return declare


def calls_in(*modules: ModuleType, of: str = "") -> tuple[ApiMethod, ...]:
    """Return the API methods that the modules declare, in order of declaration.

    By default, these are the methods of each module's own class. With `of`, they are the methods
    that were declared for that class.
    """
    return tuple(
        method
        for module in modules
        for declared, (class_name, method) in DECLARED.items()
        if (declared.__module__, class_name) == (module.__name__, of)
    )


def build_method(
    kind: Callable[..., ApiMethod], function: Callable[..., Any], **row: Any
) -> ApiMethod:
    """Build an API method from a function, as `call` does, but without registering it.

    Use this directly for methods that depend on the list of all classes. `row` overrides the name,
    documentation and return type that are derived from the function. HANDLE_INVALID is added to the
    errors if the signature has a record type.
    """
    hints = get_type_hints(function, include_extras=True)
    parameters = inspect.signature(function).parameters.values()
    request = make_dataclass(
        function.__name__,
        [
            (x.name, _request_type(hints[x.name]), _default(x))
            for x in parameters
            if x.name not in _INJECTED
        ],
        namespace={"__doc__": function.__doc__},
        frozen=True,
        kw_only=True,
    )
    row = {"name": function.__name__, "doc": _doc(function), **row}
    if any(hint in _CLASS_OF for hint in hints.values()):
        row["errors"] = ("HANDLE_INVALID", *row.get("errors", ()))
    result = row.get("result")
    if "returns" not in row and (result or kind is query):
        row["returns"] = wire_type(get_type_hints(result or function)["return"])
    if result:
        row["result"] = _bind_request(result, request)
    return kind(request, _bind_request(function, request), **row)


def _bind_request(
    function: Callable[..., Any], request: type
) -> Callable[[Pool, Any, Context | None], Any]:
    """Wrap `function` so that it takes (pool, request, context).

    The wrapper passes the request's fields by name, and resolves references to records.
    """
    hints = get_type_hints(function)
    names = [each.name for each in fields(request) if each.name in hints]
    records = {name: _CLASS_OF[hints[name]] for name in names if hints[name] in _CLASS_OF}

    @functools.wraps(function)
    def call_by_name(pool: Pool, request: Any, context: Context | None = None) -> Any:
        values = {name: getattr(request, name) for name in names}
        for name, class_name in records.items():
            values[name] = lookup_record(pool.tables[class_name], class_name, values[name])
        injected = {"pool": pool, "context": context}
        return function(**values, **{name: injected[name] for name in _INJECTED if name in hints})

    return call_by_name


def _request_type(hint: Any) -> Any:
    """Return a parameter's type in the request, where a record is replaced by its reference type."""
    return get_type_hints(hint)["ref"] if hint in _CLASS_OF else hint


def _default(parameter: inspect.Parameter) -> Any:
    default = parameter.default
    return field() if default is parameter.empty else field(default_factory=lambda: default)


def _doc(function: Callable[..., Any]) -> str:
    """Return the docstring as one line. The request's docstring keeps the paragraphs."""
    return " ".join((function.__doc__ or "").split())
