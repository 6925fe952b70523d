"""Shows an update, a patch run or a check for package updates as one action.

They have no task. Their only events set the pool's `software_update`, so the method that has caused
such an event tells whether it is the request, a step or the result.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from pool_master.core.jobs.job_queue import update_job_id
from pool_master.core.log import events as ev
from pool_master.core.state.pool_record import PATCH_CHECK
from pool_master.shell.audit.catalog import Catalog
from pool_master.shell.audit.categories import Outcome, outcome_of
from pool_master.shell.audit.phrases import Phrase
from pool_master.shell.audit.records import Action, new_action
from pool_master.shell.log.event_descriptions import ERROR_CHARACTERS_MAX, NameResolver, truncate
from shared.xenapi.refs import NULL

MACHINES_LISTED_MAX: Final = 3
_CURRENT: Final = "software update"
# The catalog truncates the old value of `software_update`, and with it a long list of machines.
_HOSTS: Final = "software update/hosts"


class Stage(Enum):
    """What an event means for its run. CANCELLATION is a user's end of the run."""

    REQUEST = auto()
    STEP = auto()
    RESULT = auto()
    CANCELLATION = auto()


class Update(NamedTuple):
    """An event of a run, with the new value of `software_update`."""

    stage: Stage
    value: Mapping[str, str]


def update_of(recorded: ev.RecordedEvent) -> Update | None:
    """Return what an event says about a run, or None if it is about something else."""
    event = recorded.event
    if not (isinstance(event, ev.FieldSet) and event.field == "software_update"):
        return None
    value, method = event.value, recorded.cause.removeprefix("Async.")
    if not isinstance(value, Mapping):
        return None
    if method.startswith("pool.report_"):
        return Update(Stage.STEP, value)
    if value:
        return Update(Stage.RESULT if "error" in value else Stage.REQUEST, value)
    # A user can also clear the field, for example as part of pool.apply_changes.
    return Update(Stage.RESULT if method == "task.end_job" else Stage.CANCELLATION, value)


def update_action(command: Sequence[ev.RecordedEvent], catalog: Catalog) -> Action | None:
    """Return the action of the run that a command begins or continues, if it does."""
    for recorded in command:
        update, sequence = update_of(recorded), recorded.sequence
        if update is None or update.stage is Stage.CANCELLATION:
            continue
        if update.stage is not Stage.REQUEST:
            return catalog.get(_CURRENT, sequence, Action)
        action = new_action(recorded)
        catalog.put(_CURRENT, sequence, action)
        machines = update.value.get("machines", "").split()
        catalog.put(_HOSTS, sequence, [catalog.ref_of(x, sequence, "host") for x in machines])
        if "packages" in update.value:
            catalog.put(f"job/{update_job_id(update.value)}", sequence, action)
        return action
    return None


def outcome_of_event(recorded: ev.RecordedEvent) -> Outcome:
    """Return the outcome of an event. Only for the events of a run is it not that of their type."""
    match update_of(recorded):
        case Update(Stage.REQUEST):
            return Outcome.REQUESTED
        case Update(Stage.RESULT, value) if value:
            return Outcome.FAILURE
        case _:
            return outcome_of(type(recorded.event).__name__)


def hosts_of_run(catalog: Catalog, sequence: int) -> list[str]:
    """Return the host of each machine of the latest run; the null reference if one has no host."""
    return catalog.get(_HOSTS, sequence, list) or []


def describe_update(
    update: Update, old: Mapping[str, str], *, hosts: Sequence[str], name_of: NameResolver
) -> str:
    """Return the sentence for an event of a run. `old` is the value that the event has replaced."""
    run = update.value or old
    if not run:
        return "no update or patch run was in progress"
    is_listed = 0 < len(hosts) <= MACHINES_LISTED_MAX and NULL not in hosts
    count = "1 machine" if len(hosts) == 1 else f"{len(hosts)} machines"
    noun, phrase = _words(run, ", ".join(map(name_of, hosts)) if is_listed else count)
    match update.stage:
        case Stage.REQUEST:
            return f"asked to {phrase.verb} {phrase.rest}"
        case Stage.CANCELLATION:
            return f"ended {noun}"
        case Stage.RESULT if update.value:
            error = truncate(run["error"], ERROR_CHARACTERS_MAX)
            return f"failed to {phrase.verb} {phrase.rest}: {error}"
        case Stage.RESULT:
            return f"{phrase.past} {phrase.rest}"
        case _:
            step = truncate(run.get("step", ""), ERROR_CHARACTERS_MAX)
            is_new = run.get("step") != old.get("step")
            return f"{noun} reached the step: {step}" if is_new else f"{noun} recorded its progress"


def _words(run: Mapping[str, str], machines: str) -> tuple[str, Phrase]:
    """Return the name of a run, and its phrase."""
    if "patch" not in run:
        version = truncate(run.get("version", "another version"))
        return f"the update to {version}", Phrase("update", "updated", f"the pool to {version}")
    if run["patch"] == PATCH_CHECK:
        check = Phrase("check", "checked", f"{machines} for package updates")
        return "the check for package updates", check
    if run.get("security_only") == "true":
        return "the patch run", Phrase("install", "installed", f"security updates on {machines}")
    return "the patch run", Phrase("patch", "patched", machines)
