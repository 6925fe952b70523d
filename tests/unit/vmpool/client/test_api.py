"""The typed API matches the master's data model, and only forwards its calls."""

import inspect
from collections.abc import Callable
from types import NoneType, SimpleNamespace
from typing import (
    Any,
    Final,
    Literal,
    TypedDict,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import pytest

from pool_master.core.api.classes import CLASSES, method_table
from pool_master.core.schema.datamodel import MANDATORY, Kind, WireType
from vmpool.client.api import Api, Fields, api, task_api
from vmpool.client.progress import BackgroundProgress

SCALARS: Final = {
    **dict.fromkeys((Kind.STRING, Kind.REF, Kind.DATETIME, Kind.ENUM), str),
    **{Kind.INT: int, Kind.FLOAT: float, Kind.BOOL: bool, Kind.VOID: NoneType},
}
FIELDS: Final = {model.name: {x.name: x.type for x in model.fields} for model in CLASSES}
METHODS: Final = {
    f"{class_name}.{name}": function
    for class_name, protocol in get_type_hints(Api).items()
    for name, function in vars(protocol).items()
    if not name.startswith("_")
}


def assert_same_type(hint: Any, wire: WireType | None, where: str) -> None:
    """Check an annotation against a XenAPI type, including every field of a record."""
    assert wire is not None, f"{where} does not exist"
    origin, arguments, message = get_origin(hint), get_args(hint), f"{where} is {wire}"
    if origin is Literal:
        assert set(arguments) == {x.value for x in wire.enum or ()}, message
    elif wire.kind is Kind.SET:
        assert origin is list, message
        assert_same_type(arguments[0], wire.item, where)
    elif wire.kind is Kind.MAP:
        assert origin is dict, message
        assert_same_type(arguments[0], wire.key, where)
        assert_same_type(arguments[1], wire.item, where)
    elif wire.kind is Kind.RECORD:
        assert is_typeddict(hint) or hint == Fields, message
        for name, field in get_type_hints(hint).items() if is_typeddict(hint) else ():
            assert_same_type(field, FIELDS[wire.name].get(name), f"{wire.name}.{name}")
    else:
        assert hint is SCALARS[wire.kind], message


def assert_same_method(name: str, function: Callable[..., object]) -> None:
    assert name in method_table()
    _, method = method_table()[name]
    hints = get_type_hints(function)
    _, *declared = inspect.signature(function).parameters.values()
    assert len(declared) == len(method.parameters)
    for ours, theirs in zip(declared, method.parameters, strict=True):
        assert ours.kind is ours.POSITIONAL_ONLY
        assert theirs.name in {ours.name, "self"}
        assert ours.default is (ours.empty if theirs.default is MANDATORY else ...)
        assert_same_type(hints[ours.name], theirs.type, ours.name)
    assert_same_type(hints["return"], method.returns, "the result")


@pytest.mark.parametrize("name", METHODS)
def test_a_typed_method_and_its_records_match_the_data_model(name: str) -> None:
    assert_same_method(name, METHODS[name])


class MisspelledField(TypedDict):
    name_lable: str  # codespell:ignore


class WrongFieldType(TypedDict):
    tags: list[int]


class Drifted:
    """Each of these methods of the class VM differs from the data model in one way."""

    def reboot(self, vm: str, /) -> None: ...
    def start(self, vm: str, force: bool, start_paused: bool, /) -> None: ...
    def clone(self, vm: str, /) -> Any: ...
    def revert(self, snapshot: str = "", /) -> None: ...
    def destroy(self, vm: str) -> None: ...
    def set_name_label(self, vm: str, value: int, /) -> None: ...
    def get_uuid(self, vm: str, /) -> Any: ...
    def get_power_state(self, vm: str, /) -> Literal["Halted", "Running"]:
        raise NotImplementedError

    def get_record(self, vm: str, /) -> MisspelledField:
        raise NotImplementedError

    def get_all_records(self) -> dict[str, WrongFieldType]:
        raise NotImplementedError


@pytest.mark.parametrize("name", [name for name in vars(Drifted) if not name.startswith("_")])
def test_a_declaration_that_differs_from_the_data_model_is_found(name: str) -> None:
    with pytest.raises(AssertionError):
        assert_same_method(f"VM.{name}", getattr(Drifted, name))


def test_a_typed_call_changes_neither_its_arguments_nor_its_result() -> None:
    calls, record = [], {"uuid": "1", "a field without a type": 2}

    def call(*arguments: object) -> object:
        calls.append(arguments)
        return record

    client: Any = SimpleNamespace(call=call)
    result: object = api(client).VM.get_record("vm")
    api(client).VM.snapshot("vm", "name")
    assert result is record
    assert calls == [("VM.get_record", "vm"), ("VM.snapshot", "vm", "name")]


def test_a_typed_task_returns_the_reference_in_its_result() -> None:
    calls = []
    task = {"uuid": "1", "status": "success", "progress": 1.0, "result": "<value>new</value>"}

    def call(*arguments: object) -> str:
        calls.append(arguments)
        return "task"

    batch = {"token": "", "events": [{"operation": "mod", "snapshot": task}]}
    client: Any = SimpleNamespace(call=call, next_events=lambda *_: batch)
    assert task_api(client, BackgroundProgress(), "Saving").VM.snapshot("vm", "name") == "new"
    assert calls == [("Async.VM.snapshot", "vm", "name"), ("task.destroy", "task")]
