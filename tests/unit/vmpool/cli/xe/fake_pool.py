"""A fake pool of static records, which logs the calls that it receives."""

from typing import Any

from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import Target

NULL = "OpaqueRef:NULL"
# What the pool makes, whatever it is.
NEW = "OpaqueRef:new"
NEW_UUID = "99999999-0000-4000-8000-000000000000"
TARGET = Target(
    servers=("http://nowhere",), user="root", password="", ca_file="", is_insecure=False
)


def vm(name: str, uuid: str, **members: Any) -> dict[str, Any]:
    plain: dict[str, Any] = {
        "uuid": uuid,
        "name_label": name,
        "power_state": "Halted",
        "is_a_template": False,
        "is_control_domain": False,
        "is_a_snapshot": False,
        "tags": ["b", "a"],
        "other_config": {"k": "v"},
        "resident_on": NULL,
        "guest_metrics": NULL,
        "memory_static_max": "1048576",
        "name_description": "",
    }
    return {**plain, **members}


class FakePool(PoolClient):
    """Answers lookups from records, ends every task at once, and remembers what else it was asked."""

    def __init__(self, **tables: dict[str, Any]) -> None:
        super().__init__(TARGET)
        # What the pool says to changes of these objects.
        self.refusals: dict[str, list[str]] = {}
        self.tables = tables
        self.asked: list[tuple[Any, ...]] = []
        self.task_end: dict[str, Any] = {
            "status": "success",
            "result": f"<value>{NEW}</value>",
            "error_info": [],
        }

    def call(self, method: str, *parameters: Any) -> Any:  # noqa: C901, PLR0911, PLR0912 - one arm per message
        class_name, _, message = method.partition(".")
        if method.startswith("Async."):
            return self._do(method.removeprefix("Async."), parameters, "OpaqueRef:task")
        if method in {"event.from", "task.destroy", "task.get_uuid"}:
            return self._task(method)
        if method == "event.get_tables":
            return {"tables": {name: self._columns(name, x) for name, x in parameters[0].items()}}
        table = self.tables.get(class_name, {})
        match message:
            case "get_all_records" | "get_all_records_where":  # The CLI filters again.
                return table
            case "get_by_name_label":
                return [
                    ref for ref, held in table.items() if held.get("name_label") == parameters[0]
                ]
            case "get_by_uuid":
                for ref, held in table.items():
                    if held["uuid"] == parameters[0]:
                        return ref
                raise ApiError(["UUID_INVALID", class_name, parameters[0]])
            case "get_uuid" if parameters[0] == NEW:
                return NEW_UUID
            case "get_other_config" if parameters[0] == NEW:
                return {}
            case "get_uninstalled_objects":
                return table[parameters[0]].get("uninstalled", {parameters[0]: []})
            case "preview_removal" | "preview_forget":
                return []
            case "get_record":
                return table[parameters[0]]
            case _ if message.startswith("get_") and message[4:] in table.get(parameters[0], {}):
                return table[parameters[0]][message[4:]]
        return self._do(method, parameters, NEW if message == "create" else NULL)

    def _columns(self, class_name: str, fields: list[str]) -> dict[str, list[Any]]:
        table = self.tables.get(class_name, {})
        known = (name for name in fields if all(name in x for x in table.values()))
        return {"ref": [*table], **{name: [x[name] for x in table.values()] for name in known}}

    def _do(self, method: str, parameters: tuple[Any, ...], answer: str) -> str:
        self.asked.append((method, *parameters))
        if (refusal := self.refusals.get(str(parameters[0]))) is not None:
            raise ApiError(refusal)
        return answer

    def _task(self, method: str) -> Any:
        if method != "event.from":
            return ""
        record = {"uuid": "task-uuid", "name_label": "", "progress": 1.0, **self.task_end}
        return {"token": "1", "events": [{"operation": "add", "snapshot": record}]}


U1, U2, H1 = (f"{digit * 8}-0000-4000-8000-000000000000" for digit in "12a")
