"""`vmpool vm replicate`, `restore-points` and `failover`: the commands for replicas of a VM.

The pool creates the replicas automatically. These commands configure the replication, show its
status, and fail over to a replica.
"""

import shlex
import time
from datetime import UTC, datetime
from typing import Annotated, Final

import typer
from rich.text import Text

from shared.schedules.durations import parse_duration
from vmpool.cli.vm.actions import show_state
from vmpool.cli.vm.replication_edits import (
    ANYWHERE,
    Edit,
    edit_replication,
    edit_site_replication,
    stop_replication,
    target_site,
)
from vmpool.client.confirmation import confirm
from vmpool.client.disks import SnapshotRecord, disks_of, snapshots_of
from vmpool.client.errors import (
    ApiError,
    Interrupted,
    NotFound,
    OperationError,
    UsageError,
    ignore_deleted,
)
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, YesFlag, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.sizes import format_size, format_span
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import NULL, PoolClient, name_of
from vmpool.client.progress import describe_task

POLL_INTERVAL_S: Final = 0.5
# --wait tolerates failures for this long. The pool retries, and the cause may be temporary, such as
# a VM that was stopped during its snapshot.
FAILURE_GRACE_PERIOD_S: Final = 60.0
_EVERY_HELP: Final = (
    "Replication interval, such as 30s, 5m or 1h, which determines the RPO. The default for a "
    "new replication is 0, which creates only one replica. After each replica, a guest with "
    "scattered writes on a large disk is temporarily slower."
)


def replicas_of(client: PoolClient, vm: str) -> list[SnapshotRecord]:
    """Return the records of a VM's replicas in this pool, newest first, with a `ref` key.

    A replica is a snapshot whose `replicates` is set. If that field has another snapshot's UUID,
    the snapshot counts only if none of its disks is a snapshot VDI.
    """
    found = []
    for record in snapshots_of(client, vm):
        replicated = record["replicates"]
        with ignore_deleted():
            if replicated and (replicated == record["uuid"] or not _has_snapshots(client, record)):
                found.append(record)
    return sorted(found, key=lambda record: str(record["snapshot_time"]), reverse=True)


def _has_snapshots(client: PoolClient, vm: SnapshotRecord) -> bool:
    """Return whether any disk of a VM record is a snapshot VDI."""
    vbds = [client.call("VBD.get_record", vbd) for vbd in vm["VBDs"]]
    disks = [vbd["VDI"] for vbd in vbds if vbd["type"] == "Disk" and vbd["VDI"] != NULL]
    return any(client.call("VDI.get_is_a_snapshot", disk) for disk in disks)


def replica_time(replica: SnapshotRecord) -> str:
    """Return the time of a replica's snapshot in ISO 8601 (UTC)."""
    from vmpool.client.output.dates import to_iso_date

    return to_iso_date(replica["snapshot_time"])


def list_restore_points(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List the latest replicas and backups of each VM, with their age and status."""
    from vmpool.client.output.quiescence import quiescence_cell  # Lazy: it would slow `vm show`.

    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        found = client.call("VM.get_all_protection_statuses")
    if terminal.is_json:
        terminal.print_json(found)
        return
    status_table = table(
        "NAME", "LOCATION", "AGE", "SIZE", "QUIESCED", "NEXT", "STATE", right=("SIZE",)
    )
    for copy in sorted(found, key=lambda x: (str(x["name_label"]), str(x.get("location", "")))):
        state = "overdue" if copy.get("is_overdue") == "true" else ""
        if "location" in copy and "snapshot_time" not in copy:
            state = "no restore point"
        status_table.add_row(
            Text(copy["name_label"]),
            Text(copy.get("location", "none")),
            _format_age(copy["snapshot_time"]) if "snapshot_time" in copy else "",
            format_size(int(copy["size"])) if "size" in copy else "",
            quiescence_cell(copy.get("quiescence", "")),
            _format_due(copy["next"]) if "next" in copy else _no_next_run(copy),
            Text(": ".join(filter(None, [state, copy.get("error", "")])), style="red"),
        )
    terminal.out.print(status_table)


def _no_next_run(copy: dict[str, str]) -> str:
    return "not scheduled" if "is_unscheduled" in copy else ""


def _format_due(timestamp: str) -> str:
    remaining_s = -_age_s(timestamp)
    return f"in {format_span(remaining_s)}" if remaining_s > 0 else "due"


def _format_location(status: dict[str, str]) -> str:
    if "pool" in status:
        return f"in pool {status['pool']}"
    return status.get("location") or f"on {status.get('host', 'no host')}"


def _format_replica_size(status: dict[str, str]) -> str:
    """Format a replica's size, or for a replica in another pool, the amount of data sent."""
    return format_size(int(status["size"])) + (" sent" if "pool" in status else "")


def _age_s(timestamp: str) -> float:
    return (datetime.now(UTC) - datetime.fromisoformat(timestamp)).total_seconds()


def _format_age(timestamp: str) -> str:
    return format_span(max(0.0, _age_s(timestamp)))


def describe_replication(status: dict[str, str]) -> str:
    """Summarize `VM.replication` or `VM.site_replication` in one line; "" if it is empty.

    The line has the location and, where present, the last replica's time, age and size, a state
    other than "ok", the next run, the progress and the problem.
    """
    if not status:
        return ""
    parts = [_format_location(status)]
    if timestamp := status.get("snapshot_time"):
        parts.append(
            f"as of {timestamp}, {_format_age(timestamp)} ago, {_format_replica_size(status)}"
        )
    if status["state"] != "ok":
        parts.append(
            {"first": "initial replication in progress"}.get(status["state"], status["state"])
        )
    if "next" in status:
        parts.append(f"next {status['next']}")
    return ", ".join([*parts, *(status[key] for key in ("progress", "error") if key in status)])


def _parse_seconds(option: str, text: str | None) -> int | None:
    """Parse a duration such as "5m" into seconds. `option` is used in the error message.

    Returns:
        0 for "" and "0", and None if `text` is None.

    Raises:
        UsageError: The text is not a valid duration.
    """
    if text is None:
        return None
    if text in {"", "0"}:
        return 0
    seconds = round(parse_duration(text) or 0)
    if not seconds:
        raise UsageError(f"invalid {option} {text}: expected a duration such as 30s, 5m or 1h")
    return seconds


ToOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST",
        help="Destination: a host, 'any' to let the pool choose, or pool:NAME for another "
        "pool. Default for a new replication: any.",
    ),
]
SrOption = Annotated[
    str | None,
    typer.Option(metavar="SR", help="SR for the replica. If empty, the host's own SR is used."),
]
EveryOption = Annotated[str | None, typer.Option(metavar="TIME", help=_EVERY_HELP)]
MaxLossOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME", help="Maximum age of a replica for automatic failover, or 0 for no limit."
    ),
]
KeepOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=1, help="Number of latest replicas to keep in another pool."),
]
KeepDailyOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=0, help="Number of daily replicas to keep in another pool."),
]
KeepWeeklyOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=0, help="Number of weekly replicas to keep in another pool."),
]
KeepMonthlyOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=0, help="Number of monthly replicas to keep in another pool."),
]
StopFlag = Annotated[
    bool, typer.Option("--stop", help="Stop the replication. Existing replicas remain.")
]
DeleteFlag = Annotated[
    bool,
    typer.Option(
        "--destroy-replica", help="With --stop, also delete the replica on the other host."
    ),
]


def replicate(
    context: typer.Context,
    vm: VmName,
    *,
    to: ToOption = None,
    sr: SrOption = None,
    every: EveryOption = None,
    max_loss: MaxLossOption = None,
    keep: KeepOption = None,
    keep_daily: KeepDailyOption = None,
    keep_weekly: KeepWeeklyOption = None,
    keep_monthly: KeepMonthlyOption = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until a new replica is complete.")
    ] = False,
    stop: StopFlag = False,
    delete_replica: DeleteFlag = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Replicate a VM's disks to another host or pool, for failover.

    Settings that you omit keep their values.
    """
    terminal = Terminal(is_json=as_json)
    retention = (keep, keep_daily, keep_weekly, keep_monthly)
    edit = Edit(
        to, sr, _parse_seconds("--every", every), _parse_seconds("--max-loss", max_loss), retention
    )
    if stop and (wait or edit != Edit(to)):
        raise UsageError("--stop can be combined only with --to and --destroy-replica")
    if delete_replica and not stop:
        raise UsageError("--destroy-replica requires --stop")
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        site = target_site(client, ref, edit)
        if stop:
            stop_replication(
                client, terminal, ref, site, delete_replica=delete_replica, is_confirmed=yes
            )
            return
        if site:
            edit_site_replication(client, terminal, ref, site, edit=edit, is_confirmed=yes)
        else:
            edit_replication(client, terminal, ref, edit)
        field = "site_replication" if site else "replication"
        status = client.call(f"VM.get_{field}", ref)
        if wait:
            status = _wait_for_replica(client, terminal, ref, field)
        terminal.print_json(status)
        terminal.print_text(f"{vm} is replicated {describe_replication(status)}")
        if warning := _full_copy_warning(client, ref, status):
            terminal.print_note(warning, style="yellow")


def _full_copy_warning(client: PoolClient, vm: str, status: dict[str, str]) -> str:
    """Return a warning with a remedy if raw disks force a full copy per replica, else "".

    `status` is that of the VM's replication. The remedy is to fail over to a qcow2 replica.
    """
    from shared.storage.disk_images import RAW  # Lazy: msgspec would slow down `vm show`.

    if not status.get("full_copy_side"):
        return ""
    disks = [client.call("VDI.get_record", disk) for disk in disks_of(client, vm)]
    raw = [disk["name_label"] or disk["uuid"] for disk in disks if disk["location"].endswith(RAW)]
    size = format_size(sum(int(disk["physical_utilisation"]) for disk in disks))
    name = shlex.quote(name_of(client, vm))
    every = f" --every {status['every']}s" if int(status["every"]) else ""
    arguments = f"{name} --to {status.get('host', ANYWHERE)}{every}"
    return (
        f"Each replica starts with a full copy of {size} within the VM's SR, because "
        f"{', '.join(raw)} is raw; only the changes are sent. Replicas have qcow2 disks. To "
        f"switch to them, run: vmpool vm stop {name}, then vmpool vm replicate {arguments} --wait, "
        f"then vmpool vm failover {name}"
    )


def _wait_for_replica(
    client: PoolClient, terminal: Terminal, vm: str, field: str
) -> dict[str, str]:
    """Poll until a replica that was started after the last edit is complete.

    The progress and any problem are shown meanwhile. `field` is "replication" or
    "site_replication", and its final value is returned.

    Raises:
        OperationError: The replication was stopped, or kept failing for FAILURE_GRACE_PERIOD_S.
        Interrupted: The user pressed Ctrl-C. The replication continues.
    """
    healthy_at = time.monotonic()
    with terminal.track_task(f"Replicating {name_of(client, vm)}") as meter:
        try:
            while True:
                status = dict(client.call(f"VM.get_{field}", vm))
                if status.get("is_config_applied") == "true":
                    return status
                if not status:
                    raise OperationError(
                        "the replication was stopped while this command was waiting"
                    )
                problem = status.get("error", "")
                healthy_at = healthy_at if problem else time.monotonic()
                if time.monotonic() - healthy_at > FAILURE_GRACE_PERIOD_S:
                    raise OperationError(f"{problem}; the pool keeps retrying")
                share, remark = _progress(client, status)
                meter(share, problem or remark)
                time.sleep(POLL_INTERVAL_S)
        except KeyboardInterrupt:
            raise Interrupted(
                "the replication continues in the pool; `vmpool vm show` shows its status"
            ) from None


def _progress(client: PoolClient, status: dict[str, str]) -> tuple[float, str]:
    try:
        task = client.call("task.get_record", status["task"]) if "task" in status else {}
    except ApiError:  # The task has finished and was deleted.
        task = {}
    return float(task.get("progress", 0)), describe_task(task)


def failover(
    context: typer.Context,
    vm: VmName,
    *,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Fail over a VM whose host is lost, and start it from its newest replica.

    The previous contents of its disks, including later writes, are kept as a snapshot.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        replicas = replicas_of(client, ref)
        for replica in replicas:
            if replica is not replicas[0]:
                warning = (
                    f"No host can reach the newest replica of {vm}, as of {replica_time(replicas[0])}."
                    f" The failover would use an older one, as of {replica_time(replica)}."
                )
                confirm(warning, is_confirmed=yes)
            try:
                client.call("VM.fail_over", replica["ref"])
            except ApiError as error:
                if error.code != "NO_HOSTS_AVAILABLE":
                    raise
            else:
                break
        else:
            raise NotFound(f"no reachable host has a replica of {vm}")
        snapshot_name = name_of(client, replica["ref"])
        terminal.print_note(
            f"{vm} fails over to its replica as of {replica_time(replica)}; its previous disks are "
            f"kept as the snapshot {snapshot_name}"
        )
        show_state(client, ref, terminal, seconds=start_unless_running(client, terminal, ref, vm))


def start_unless_running(
    client: PoolClient, terminal: Terminal, vm: str, name: str
) -> float | None:
    """Start a VM and wait for the task, tolerating that HA starts it concurrently.

    Returns:
        The duration of the start in seconds, or None if the start failed but the VM is running.

    Raises:
        ApiError: The start failed, and the VM is not running.
    """
    try:
        result = run_command_task(
            client, terminal, "VM.start", vm, False, False, label=f"Starting {name}"
        )
    except ApiError:
        if client.call("VM.get_power_state", vm) != "Running":
            raise
        return None
    assert result is not None, "the task was awaited"
    return result.seconds
