"""The typed API only forwards its calls. tests/test_docs.py checks its generated declarations."""

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from vmpool.client.api import api, task_api
from vmpool.client.progress import BackgroundProgress

if TYPE_CHECKING:
    from vmpool.client.api_methods import Api

    def mistakes(pool: Api) -> None:
        """mypy fails if it misses one of these, because its `ignore` is then unused."""
        pool.VM.reboot("vm")  # type: ignore[attr-defined]
        pool.VM.clone("vm")  # type: ignore[call-arg]
        pool.VM.set_name_label("vm", 1)  # type: ignore[arg-type]
        pool.VBD.set_mode("vbd", "rw")  # type: ignore[arg-type]
        pool.VM.get_record("vm")["name"]  # type: ignore[typeddict-item]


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
