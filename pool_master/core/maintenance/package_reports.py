"""Records what the machines report about their packages, and raises the alert HOST_NEEDS_PATCHING.

A machine may have been compromised, so its reports are limited in size and rate, and cleared of
control characters.
"""

from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.log.package_events import MachinePackagesChanged
from pool_master.core.rules.alerts import active_alerts, resolve
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.names import has_text
from pool_master.core.schema.datamodel import StringMap, command, query
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.packages import MachinePackages
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.process.control_characters import sanitize_line
from shared.protocol.codec import EPOCH
from shared.protocol.guest_limits import printable
from shared.schedules.time_zones import format_date
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.patching import PackageReport, PatchStep

SECURITY_OVERDUE: Final = timedelta(days=7)
# This does not apply to the response to a request of the current run.
REPORT_INTERVAL_MIN: Final = timedelta(seconds=10)
PACKAGES_NAMED_MAX: Final = 5


@call(command, role=Role.POOL_ADMIN, of="pool")
def report_packages(pool: Pool, context: Context, machine: str, report: str) -> list[Event]:
    """vmpool extension: record the pending package updates of the machine with this UUID.

    `report` is JSON, in a format that only the machine service needs. A machine's report may change
    once in 10 seconds, except in response to pool.patch or pool.check_packages.
    """
    if machine not in pool.record.machines:
        raise InvalidValue("machine", machine)
    try:
        new = msgspec.convert(_printable(msgspec.json.decode(report)), PackageReport)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidValue("report", "it is not a report of the machine service") from error
    known = pool.record.packages.get(machine)
    if known and known.report == new:
        return []
    if known and context.now < known.reported_at + REPORT_INTERVAL_MIN:
        is_response = new.response.request > known.report.response.request
        if not (is_response and pool.record.software_update):
            raise OperationNotAllowed("the machine has just reported its packages; retry later")
    host, vms = pool.host_of_uuid(machine), map(pool.vm_of_uuid, new.outdated_vms)
    packages = MachinePackages(
        report=new,
        reported_at=context.now,
        security_since=_security_since(known, new, context.now),
        unchecked_since=_unchecked_since(known, new, context.now),
        outdated_guests={
            vm.ref: vm.incarnation for vm in vms if vm and host and vm.resident_on == host.ref
        },
    )
    return [
        MachinePackagesChanged(machine=machine, name=machine_name(pool, machine), packages=packages)
    ]


@call(query, of="pool")
def get_patch_status(pool: Pool) -> dict[str, StringMap]:
    """vmpool extension: return the `patch_status` of all machines, also those without a host.

    The keys are the machines' UUIDs.
    """
    return {uuid: patch_status(pool, uuid) for uuid in pool.record.machines}


def patch_status(pool: Pool, machine: str) -> StringMap:
    """Return the value of the field `host.patch_status`; it is empty before the first report."""
    known = pool.record.packages.get(machine) if pool.pools else None
    if known is None:
        return {}
    report, since = known.report, known.security_since
    return {
        "updates": str(len(report.updates) + report.omitted),
        "security_updates": str(len(_security_packages(report))),
        "security_since": "" if since == EPOCH else f"{since:%Y%m%dT%H:%M:%SZ}",
        "reboot_reasons": "; ".join(report.reboot_reasons),
        "disabled": report.disabled,
        "problem": report.response.problem,
        "boot_id": report.boot_id,
        "request": str(report.response.request),
        "run": report.response.run,
        "step": report.response.step,
    }


def machine_name(pool: Pool, machine: str) -> str:
    """Return the name of a machine's host, or else the name under which the machine has joined."""
    host = pool.host_of_uuid(machine)
    return host.name_label if host else pool.record.machines.get(machine, {}).get("name", machine)


def decide_package_alerts(pool: Pool, context: Context) -> list[Event]:
    """Return the events after which exactly the machines that need patching have an active alert.

    No alert is raised while a patch run is in progress, because the run reboots the machines.
    """
    if not pool.pools:
        return []
    record, kind = pool.record, catalog.HOST_NEEDS_PATCHING
    members = (uuid for uuid in record.packages if uuid in record.machines)
    wanted = {uuid: text for uuid in members if (text := _alert_text(pool, uuid, context.now))}
    active = {alert.about: alert for alert in active_alerts(pool, kind)}
    events = resolve(alert for uuid, alert in active.items() if uuid not in wanted)
    if record.is_updating and "patch" in record.software_update:
        return events
    for uuid, text in wanted.items():
        known = active.get(uuid)
        if known is None or not has_text(pool, known, text):
            is_host = pool.host_of_uuid(uuid) is not None
            cls, owner = (MessageClass.HOST, uuid) if is_host else (MessageClass.POOL, record.uuid)
            identity = f"{context.command_id}/{kind}/{uuid}"
            raised = new_alert_event(identity, kind, text, cls=cls, obj_uuid=owner, about=uuid)
            # An alert that only gets a new text is not sent again.
            events.append(
                with_changes(raised, message=known.ref, uuid=known.uuid) if known else raised
            )
    return events


def _alert_text(pool: Pool, machine: str, now: datetime) -> str:
    """Return why the machine needs patching, or "" if it does not."""
    known, name, sentences = pool.record.packages[machine], machine_name(pool, machine), []
    if EPOCH < known.security_since <= now - SECURITY_OVERDUE:
        names = join_truncated(_security_packages(known.report), PACKAGES_NAMED_MAX)
        since = format_date(known.security_since)
        sentences.append(f"{name} has had pending security updates since {since}: {names}.")
    if EPOCH < known.unchecked_since <= now - SECURITY_OVERDUE:
        since, problem = format_date(known.unchecked_since), known.report.response.problem
        sentences.append(f"{name} has not been able to check for updates since {since}: {problem}.")
    if reasons := known.report.reboot_reasons:
        sentences.append(f"{name} needs a reboot: {'; '.join(reasons)}.")
    return " ".join(sentences)


def _security_packages(report: PackageReport) -> list[str]:
    return [each.package for each in report.updates if each.is_security]


def _security_since(known: MachinePackages | None, new: PackageReport, now: datetime) -> datetime:
    """Return since when security updates are pending. That restarts once all earlier ones are gone."""
    pending = set(_security_packages(new))
    if known and not pending.isdisjoint(_security_packages(known.report)):
        return known.security_since
    return now if pending else EPOCH


def _unchecked_since(known: MachinePackages | None, new: PackageReport, now: datetime) -> datetime:
    """Return since when the machine's checks have failed, so that it may miss security updates."""
    if new.disabled or not (new.response.step == PatchStep.CHECK and new.response.problem):
        return EPOCH
    return known.unchecked_since if known and known.unchecked_since != EPOCH else now


def _printable(value: Any) -> Any:
    """Return decoded JSON in which each string is one line that XML-RPC can carry."""
    if isinstance(value, dict):
        return {key: _printable(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_printable(each) for each in value]
    if isinstance(value, str):
        return "".join(map(printable, sanitize_line(" ".join(value.split()))))[: len(value)]
    return value
