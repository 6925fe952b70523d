"""Executes `event.get_task_titles`, from which the web UI and `vmpool task list` show tasks.

A task has the phrase of the audit log as its title, and belongs to the same action. Clients destroy
a request's task as soon as they have its result, while its steps remain. The parent of a step
therefore comes from the audit index too, and not from the pool's state.

Without the index, a list shows the names of the methods.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import structlog

from pool_master.shell.audit.catalog import Catalog
from pool_master.shell.audit.categories import Outcome
from pool_master.shell.audit.entries import current_name, with_names
from pool_master.shell.audit.index import SEQUENCE_MAX
from pool_master.shell.audit.phrases import VMS_LISTED_MAX
from pool_master.shell.audit.queries import AuditLog, AuditScope
from pool_master.shell.audit.records import request_of, task_entry
from pool_master.shell.audit.search import Entry, headlines_of
from shared.xenapi.advice import describe_error
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.log_rows import TITLED_TASKS_MAX
from shared.xenapi.wording import capitalized

log = structlog.get_logger(__name__)

# Any other sentence may begin with a name, whose case must not change.
_LOWER_CASE_STARTS: Final = (
    *("the ", "began ", "asked to ", "failed ", "exported "),
    *("patched ", "installed security ", "updated the pool "),
)
_REPLICATION: Final = "replication/"
_STATUSES: Final[dict[str, str]] = {
    Outcome.SUCCESS: TaskStatus.SUCCESS,
    Outcome.FAILURE: TaskStatus.FAILURE,
}


async def task_titles(
    audit: AuditLog, tasks: Sequence[str], scope: AuditScope | None = None
) -> list[Entry]:
    """Return a row for each known and visible task, and then one for each parent.

    The result is empty while the audit index is unavailable.

    Raises:
        InvalidValue: there are too many tasks.
    """
    if len(tasks) > TITLED_TASKS_MAX:
        raise InvalidValue("tasks", f"{len(tasks)} tasks (at most {TITLED_TASKS_MAX} are allowed)")
    is_visible = scope.is_visible if scope else lambda _ref: True

    def describe(refs: Sequence[str], catalog: Catalog) -> list[Entry]:
        return [row for ref in refs if (row := _task_row(catalog, ref, is_visible))]

    try:
        await audit.vm_keys("")
        look_up = partial(audit.feed.index.look_up, partial(describe, [*filter(is_visible, tasks)]))
        rows = await audit.feed.read(look_up)
        actions = [*dict.fromkeys(row["action"] for row in rows if row["parent"])]
        headlines = await headlines_of(audit, actions, scope)
        parents = {row["parent"]: row["action"] for row in rows if row["action"] in headlines}
        parents.pop("", None)
        look_up = partial(audit.feed.index.look_up, partial(describe, [*parents]))
        requests = {row["task"]: row for row in await audit.feed.read(look_up)}
    except (OperationNotAllowed, OSError) as error:  # Clients show the tasks' names instead.
        log.info("audit.task_titles_unavailable", why=str(error))
        return []
    # A scoped user may see a step, but not the request.
    rows = [row if row["parent"] in parents else row | {"parent": ""} for row in rows]
    return rows + [
        _replication_row(key, [x for x in rows if x["parent"] == key], headlines)
        if key.startswith(_REPLICATION)
        else _parent_row(key, headlines[action], requests.get(key))
        for key, action in parents.items()
    ]


def _task_row(catalog: Catalog, ref: str, is_visible: Callable[[str], bool]) -> Entry | None:
    if (task := task_entry(catalog, ref, SEQUENCE_MAX)) is None:
        return None
    name_of = partial(current_name, catalog, is_visible)
    start = task.action.start if task.action else task.created_in
    request = request_of(catalog, start, SEQUENCE_MAX)
    is_step = request != ref if request else task.action is not None
    vms = catalog.vms_of(task.refs, SEQUENCE_MAX)
    # A disk can have belonged to several VMs, of which the first is the latest.
    own = [vm for vm in vms if vm in task.refs] or vms[:1]
    owners = [*filter(is_visible, dict.fromkeys(catalog.owner_of(x, SEQUENCE_MAX) for x in own))]
    names = [*map(name_of, owners[: VMS_LISTED_MAX + 1])]
    parent = (request or f"action/{start}") if is_step else ""
    if task.action and task.action.is_replication:
        # Its steps are actions of their own. A disk has no VM until its first copy is complete.
        parent = _REPLICATION + "".join(owners[:1])
    title = capitalized(with_names(f"{task.phrase.verb} {task.phrase.rest}", name_of))
    return {
        "task": ref,
        "sequence": str(task.sequence),
        "action": str(start),
        "parent": parent,
        "title": task.label or title,
        "vm_name": ", ".join(names) if len(names) <= VMS_LISTED_MAX else "several VMs",
        "requester": task.requester,
        "error": describe_error(task.error_info, name_of) if task.error_info else "",
    }


def _replication_row(key: str, steps: list[Entry], headlines: dict[str, Entry]) -> Entry:
    """Return the row for a VM's replication, with its first step's time and its last one's end."""
    steps = sorted((x for x in steps if x["action"] in headlines), key=lambda x: int(x["sequence"]))
    first, last = (headlines[x["action"]] for x in (steps[0], steps[-1]))
    request = {
        "task": key,
        "parent": "",
        "title": f"Replicate {steps[0]['vm_name'] or 'new disks'}",
    }
    return _parent_row(key, last, steps[-1] | request) | {"time": first["time"]}


def _parent_row(key: str, headline: Entry, request: Entry | None) -> Entry:
    """Return the row of a request, which may have had no task."""
    message = headline["message"]
    row = request or {
        "task": key,
        "sequence": headline["sequence"],
        "action": headline["action"],
        "parent": "",
        "title": capitalized(message) if message.startswith(_LOWER_CASE_STARTS) else message,
        "vm_name": headline["vm_name"],
        "requester": headline["requester"],
        "error": "",
    }
    return row | {"time": headline["time"], "status": _STATUSES.get(headline["outcome"], "")}
