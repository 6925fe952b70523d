"""`vmpool audit --from-log`: answers the queries of the audit log from a verified export.

The export is read once. The pass that verifies a record also copies it into a private log replica,
so a file that changes meanwhile cannot add unverified events. Nothing is shown before the whole
export is verified. The master's own code then builds the audit index and runs the queries, so the
entries equal those of the running pool.

The replica and the index are temporary files. Memory holds only the pool's state and one batch.
"""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, cast

from pool_master.core.log.json_lines import ExportLine, InvalidExport
from pool_master.core.state.pool import Pool
from pool_master.shell.archive.records import ReplicaRecord, replica_record
from pool_master.shell.audit.index import INDEX_FILE
from pool_master.shell.audit.index_verify import extend_index
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.audit.search import search_log
from pool_master.shell.audit.temporary_space import TemporarySpace
from pool_master.shell.log.replica import BATCH_RECORDS_MAX, IndexRow, LogReplica
from pool_master.shell.log.replica_verify import apply_and_index
from shared.process.control_characters import sanitize_line
from shared.xenapi.errors import HandleInvalid, MessageMethodUnknown, UuidInvalid, XenApiError
from vmpool.cli.log.trust import Trust
from vmpool.cli.log.verify_files import describe_result, verify_export_file
from vmpool.client.errors import ApiError, OperationError, wrap_os_error
from vmpool.client.pool_client import PoolClient

BATCH_BYTES_MAX: Final = 8 * 1024 * 1024


@contextmanager
def open_export(path: Path, trust: Trust) -> Iterator[PoolClient]:
    """Verify an export, report the result, and yield a stand-in for a client of its pool.

    Raises:
        OperationError: The export is invalid or unreadable, or the temporary files do not fit.
    """
    given, parent = trust.select(), TemporarySpace().directory
    with ExitStack() as stack:
        with wrap_os_error(f"cannot load {path} into a temporary directory in {parent}"):
            directory = stack.enter_context(TemporaryDirectory(prefix="vmpool-audit-", dir=parent))
            runner = stack.enter_context(asyncio.Runner())
            log = ExportedLog(runner, Path(directory))
            stack.callback(log.close)
            try:
                result = verify_export_file(path, trust, given, log.add)
            except InvalidExport as error:
                raise OperationError(f"{path} is invalid: {error}") from error
            log.build_index(result["records"])
        for text, style in describe_result({"file": str(path), "is_valid": True} | result):
            trust.terminal.print_note(sanitize_line(text), style)
        yield cast("PoolClient", log)


class ExportedLog:
    """Stores the records of an export, and answers the API calls that `vmpool audit` makes."""

    def __init__(self, runner: asyncio.Runner, directory: Path) -> None:
        self._run = runner.run
        self._replica = self._run(LogReplica.open(directory / "log.sqlite"))
        self._audit = AuditLog(self._replica, index_path=directory / INDEX_FILE)
        self._space = TemporarySpace()
        self._pool = Pool()
        self._records: list[ReplicaRecord] = []
        self._rows: list[IndexRow] = []
        self._batch_bytes = 0

    def add(self, line: ExportLine) -> None:
        """Store the next line; raise InvalidExport if this version cannot replay its events."""
        record = replica_record(line.tail.position, line.record, line.data)
        try:
            self._rows += apply_and_index(self._pool, record)
        except Exception as error:  # The events may be forged, so that any error is possible.
            raise InvalidExport(
                f"line {line.number}: cannot replay it: {type(error).__name__}: {error}"
            ) from error
        self._records.append(record)
        self._batch_bytes += len(record.data)
        if len(self._records) == BATCH_RECORDS_MAX or self._batch_bytes > BATCH_BYTES_MAX:
            self._flush()

    def build_index(self, end: int) -> None:
        """Index the records up to position `end`."""
        self._flush()
        self._run(extend_index(self._audit.feed.index, self._replica, end))

    def _flush(self) -> None:
        self._run(self._replica.append(self._records, self._rows))
        self._space.check()
        self._records, self._rows, self._batch_bytes = [], [], 0

    def call(self, method: str, *parameters: Any) -> Any:
        """Answer an audit query, or a call with which `find` looks for a VM or a host."""
        try:
            if method == "event.get_log":
                with wrap_os_error("cannot read the temporary copy of the export"):
                    return self._run(self._audit.find_in_replica(*parameters))
            if method == "event.search_log":
                with wrap_os_error("cannot read the temporary copy of the export"):
                    return self._run(search_log(self._audit, *parameters))
            return self._look_up(method, *parameters)
        except XenApiError as refusal:
            raise ApiError(list(refusal.description)) from refusal

    def _look_up(self, method: str, value: Any = None, *_refs: Any) -> Any:
        class_name, _, name = method.partition(".")
        records = self._summaries("host" if class_name == "host" else "VM")
        match name:
            case "get_all_records":
                return records
            case "get_tables":
                return {"tables": {x: self._table(x, fields) for x, fields in value.items()}}
            case "get_by_name_label":
                return [ref for ref, each in records.items() if each["name_label"] == value]
            case "get_by_uuid":
                if found := [ref for ref, each in records.items() if each["uuid"] == value]:
                    return found[0]
                raise UuidInvalid(class_name, value)
            case "get_record" | "get_uuid" | "get_is_a_snapshot":
                if value not in records:
                    raise HandleInvalid(class_name, value)
                return records[value].get(name.removeprefix("get_"), records[value])
            case _:
                raise MessageMethodUnknown(method)

    def _table(self, class_name: str, fields: list[str]) -> dict[str, list[Any]]:
        """Return the columns for `event.get_tables`, without the fields that a summary lacks."""
        records = self._summaries(class_name)
        known = (key for key in fields if all(key in x for x in records.values()))
        return {"ref": [*records], **{key: [x[key] for x in records.values()] for key in known}}

    def _summaries(self, class_name: str) -> dict[str, dict[str, Any]]:
        """Return the fields that identify each VM or host at the end of the export."""
        if class_name == "host":
            hosts = self._pool.hosts.values()
            return {x.ref: {"uuid": x.uuid, "name_label": x.name_label} for x in hosts}
        return {
            vm.ref: {
                "uuid": vm.uuid,
                "name_label": vm.config.name_label,
                "power_state": vm.power_state,
                "is_a_snapshot": vm.is_a_snapshot,
                "snapshot_of": vm.snapshot_of,
                "snapshot_time": f"{vm.snapshot_time:%Y%m%dT%H:%M:%SZ}",
            }
            for vm in self._pool.vms.values()
        }

    def close(self) -> None:
        """Close the temporary files."""
        self._audit.feed.index.close()
        self._run(self._replica.close())
