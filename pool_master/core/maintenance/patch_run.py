"""API methods that start a patch run or a check for package updates, and record their progress.

Both are stored in the pool's `software_update`, with the key `patch`, and run as a job on the
leader's machine (`vmpool/machine/jobs/pool_patch.py`). No parameter reaches apt.

Read-only users can see the pending packages. The preview of a reboot is a trial of `host.reboot`,
and the run follows the preview.

See docs/design/installation.md#patches.
"""

from collections.abc import Mapping
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.package_events import MachinePackagesChanged
from pool_master.core.maintenance.package_reports import machine_name
from pool_master.core.maintenance.rolling_update import (
    assert_can_update,
    end_update,
    set_update_field,
)
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PATCH_CHECK, PoolRecord
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.limits.ranges import REBOOT_TIMEOUT_RANGE
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.jobs import PatchJob
from shared.xenapi.patching import REBOOT_TIMEOUT_S_DEFAULT, PatchGuests
from shared.xenapi.refs import derive

_NO_RESPONSE: Final = "it has not responded to the check; see `journalctl -u vmpool-machine` there"


@call(command, role=Role.POOL_ADMIN, of="pool")
def check_packages(pool: Pool, context: Context, machines: tuple[str, ...] = ()) -> list[ev.Event]:
    """vmpool extension: have machines refresh apt's package lists, and report their updates.

    `machines` are UUIDs, by default of all machines that allow patching. Nothing is installed. The
    check has ended when the pool's `software_update` is empty again, usually within two minutes.
    The results are in pool.preview_patch. The pool runs this check once a day.
    """
    if pool.record.software_update and not pool.record.is_checking_packages:
        raise OperationNotAllowed(
            "an update or a patch run has not ended; wait for it, resume it or end it"
        )
    check = {"patch": PATCH_CHECK, "machines": " ".join(_select(pool, machines))}
    return [set_update_field(pool.record, check | {"packages": _new_id(context)})]


@call(command, role=Role.POOL_ADMIN, of="pool")
def patch(
    pool: Pool,
    context: Context,
    machines: tuple[str, ...] = (),
    *,
    security_only: bool = False,
    guests: PatchGuests = PatchGuests.DEFAULT,
    allow_overcommit: bool = False,
    reboot_timeout: Annotated[int, REBOOT_TIMEOUT_RANGE] = REBOOT_TIMEOUT_S_DEFAULT,
) -> list[ev.Event]:
    """vmpool extension: install the operating system's updates on one machine at a time.

    `machines` are UUIDs, by default of all machines that allow patching. Each installs what its own
    apt configuration offers, and reboots only if it must. Its guests then migrate. If not all can,
    `guests` decides: `migrate` stops the run, `move` also copies local disks, and `suspend` and
    `shutdown` stop the host's guests until it is back. `allow_overcommit` is as in host.evacuate. A
    machine must be back `reboot_timeout` seconds after its guests have left.

    The progress is in the pool's `software_update`. After a failure, that has the key `error`, and
    this call resumes the run with the same machine. pool.set_software_update with an empty map ends
    the run. See docs/how-to/patch-hosts.md.
    """
    record, current = pool.record, pool.record.software_update
    if record.is_updating or "version" in current:
        raise OperationNotAllowed("an update or a patch run has not ended; wait for it, or end it")
    assert_can_update(pool)
    selected, unfinished = _select(pool, machines), current.get("machine", "")
    is_resumed = unfinished in record.machines
    if record.ha_overcommitted and not (allow_overcommit or is_resumed):
        raise OperationNotAllowed(
            "the failover plan does not hold; free some memory, or allow overcommitment"
        )
    run = {
        "patch": "install",
        "packages": _new_id(context),
        "machines": " ".join(dict.fromkeys([unfinished] * is_resumed + selected)),
        "security_only": str(security_only).lower(),
        "guests": guests.value,
        "allow_overcommit": str(allow_overcommit).lower(),
        "ignores_plan": str(allow_overcommit and record.ha_overcommitted).lower(),
        "reboot_timeout": str(reboot_timeout),
    }
    if is_resumed:
        run |= {"machine": unfinished, "boot_id": current.get("boot_id", "")}
    return [set_update_field(record, run)]


@call(command, role=Role.POOL_ADMIN, of="pool")
def report_patch_machine(self: PoolRecord, run: str, machine: str, boot_id: str) -> list[ev.Event]:
    """vmpool extension: record the machine that a patch run must finish before any other.

    `machine` is its UUID, or empty once it is healthy. `boot_id` is the boot that the run's reboot
    ends, or empty before that. The call fails unless `run` is the run in progress.
    """
    if self.software_update.get("packages") != run:
        raise OperationNotAllowed("this patch run is no longer in progress")
    return [
        set_update_field(self, {**self.software_update, "machine": machine, "boot_id": boot_id})
    ]


def patch_job(record: PoolRecord) -> PatchJob | None:
    """Return the job of the current patch run or check, unless that has stopped."""
    run = record.software_update
    if "patch" not in run or run.get("error"):
        return None
    return PatchJob(
        id=patch_job_id(run),
        name="Check for package updates" if record.is_checking_packages else "Patch run",
        lane="machines",
        note=run.get("step", ""),
        run=run["packages"],
        is_check=record.is_checking_packages,
        machines=run["machines"],
        is_security_only=run.get("security_only") == "true",
        guests=PatchGuests(run.get("guests", PatchGuests.DEFAULT)),
        allow_overcommit=run.get("allow_overcommit") == "true",
        ignores_plan=run.get("ignores_plan") == "true",
        reboot_timeout_s=int(run.get("reboot_timeout", REBOOT_TIMEOUT_S_DEFAULT)),
        machine=run.get("machine", ""),
        boot_id=run.get("boot_id", ""),
    )


def patch_job_id(run: Mapping[str, str]) -> str:
    """Return the ID of the job for a patch run or a check."""
    return run["packages"].removeprefix("patch=")


def end_patch(pool: Pool, context: Context, job: PatchJob, problem: str) -> list[ev.Event]:
    """Return the events that end a run or a check. With a `problem`, a run stops with an alert.

    A check always ends. It records a problem for each machine that has not responded.
    """
    record = pool.record
    if job.is_check:
        return [*_record_silence(pool, job), end_update(record, "")]
    events = [end_update(record, problem)]
    if problem:
        kind, text = catalog.POOL_PATCH_STOPPED, f"The patch run has stopped: {problem}."
        identity = f"{context.command_id}/{kind}"
        events += [
            new_alert_event(identity, kind, text, cls=MessageClass.POOL, obj_uuid=record.uuid)
        ]
    return events


def _record_silence(pool: Pool, job: PatchJob) -> list[ev.Event]:
    events: list[ev.Event] = []
    for uuid in job.machines.split():
        known = pool.record.packages.get(uuid)
        if known and known.report.response.run != job.run:
            response = with_changes(known.report.response, problem=_NO_RESPONSE)
            packages = with_changes(known, report=with_changes(known.report, response=response))
            name = machine_name(pool, uuid)
            events.append(MachinePackagesChanged(machine=uuid, name=name, packages=packages))
    return events


def _new_id(context: Context) -> str:
    # The form of an update's `packages`, so that a machine service of 0.3.0 responds with an error.
    return f"patch={derive(context.command_id, 'patch')}"


def _select(pool: Pool, machines: tuple[str, ...]) -> list[str]:
    """Return the UUIDs of the requested machines, by default of all that allow patching.

    A report is the proof that a machine service understands the requests. All machines need one,
    because the masters' machines pass the requests on.
    """
    record = pool.record
    if silent := [machine_name(pool, x) for x in record.machines if x not in record.packages]:
        raise OperationNotAllowed(
            f"{silent[0]} has not reported its packages. If it has just joined, wait a minute. "
            "Otherwise switch it on, and update it with `vmpool pool update`"
        )
    for uuid in machines:
        if uuid not in record.machines:
            raise InvalidValue("machines", uuid)
        if why := record.packages[uuid].report.disabled:
            raise OperationNotAllowed(f"{machine_name(pool, uuid)} cannot be patched: {why}")
    allowing = (x for x in record.machines if not record.packages[x].report.disabled)
    if selected := [*dict.fromkeys(machines or allowing)]:
        return selected
    raise OperationNotAllowed(
        "no machine can be patched: that needs an installed machine with systemd and apt, and "
        "without the file /etc/vmpool/no-patching"
    )
