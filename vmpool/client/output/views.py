"""Converts XenAPI records to the rows that `vmpool status` and the list commands show.

All functions are pure, so they can be tested on records alone. A VM whose host is not live is never
shown as healthy.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final

from shared.schedules.time_zones import format_time
from shared.settings.ha_timeout import timeout_of
from shared.xenapi.host_status import HostState, host_state
from shared.xenapi.wording import describe_method, readable
from vmpool.client.progress import describe_task

NULL: Final = "OpaqueRef:NULL"
UNFINISHED: Final = ("pending", "cancelling")
Records = Mapping[str, Mapping[str, Any]]
# The alerts that mark the start of a VM's wait for its storage, and those that mark its end.


@dataclass(frozen=True, slots=True, kw_only=True)
class VmRow:
    """One row of the VM list. The field names are keys of the JSON output.

    `is_lost` means that the VM's host is not live, so the power state may be out of date. `memory`
    is in bytes.
    """

    ref: str
    uuid: str
    name: str
    power_state: str
    host: str
    is_lost: bool
    is_template: bool
    is_snapshot: bool
    vcpus: int
    memory: int
    operations: tuple[str, ...]
    is_host_unresponsive: bool = False
    is_hung: bool = False
    # The storage failure that the guest is blocked on, if any.
    storage_error: str = ""
    # If the VM is a replica: the VM that it replicates, or the time until which it is retained.
    copy: str = ""

    @property
    def state(self) -> str:
        """The power state, with a caveat if the host has failed, or "template" or "snapshot"."""
        if self.is_snapshot:
            return "snapshot"
        if self.is_template:
            return "template"
        if self.is_lost:
            return f"{self.power_state}? host unreachable"
        if self.is_hung:
            return f"{self.power_state}, not responding"
        return (
            f"{self.power_state}? host unresponsive"
            if self.is_host_unresponsive
            else self.power_state
        )

    @property
    def style(self) -> str:
        """The key in `STATE_STYLES` for the color of the state."""
        if self.is_lost:
            return "lost"
        is_silent = self.is_host_unresponsive or self.is_hung
        return HostState.UNRESPONSIVE.value if is_silent else self.power_state


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRow:
    """One row of the host list. The field names are keys of the JSON output.

    Attributes:
        is_unreachable: The host is unreachable, and may still run guests.
        memory_total: The host's memory in bytes.
        reserved_memory: The reserved memory in bytes, which is not available to new VMs.
        pending_power_action: "reboot" or "shutdown" if the pool has ordered the host to stop.
    """

    ref: str
    uuid: str
    name: str
    address: str
    is_live: bool
    is_unreachable: bool
    has_watchdog: bool
    is_enabled: bool
    is_master: bool
    memory_total: int
    reserved_memory: int
    vms: int
    pending_power_action: str = ""
    # "unresponsive, failover in N s", "unresponsive" or "recovering"; empty for other hosts.
    unresponsive: str = ""
    # The texts of the host's conditions, apart from missed heartbeats: its faults, and its warnings.
    faults: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    # The number of pending security updates, and whether a reboot is outstanding.
    security_updates: int = 0
    needs_reboot: bool = False

    @property
    def state(self) -> str:
        """The host's state as one word."""
        return host_state(
            is_live=self.is_live,
            is_unreachable=self.is_unreachable,
            is_enabled=self.is_enabled,
            has_reported=bool(self.memory_total),
            has_faults=bool(self.faults),
            power_action=self.pending_power_action,
            unresponsive=self.unresponsive.partition(",")[0],
        )

    @property
    def status(self) -> str:
        """The state as it is displayed, with the time until a failover if one is pending."""
        if self.state == HostState.UNRESPONSIVE.value:
            return self.unresponsive
        return {"lost": "not available", "off": "shut down"}.get(self.state, self.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskRow:
    """One row of the task list. A request whose task no longer exists has no `uuid`.

    Attributes:
        name: the task's `name_label`.
        about: the name of the VM that the task operates on.
        title: what the task does, in words.
        error: the cause of its failure, in words.
    """

    ref: str
    uuid: str
    name: str
    status: str
    progress: float
    created: str
    about: str
    error_info: tuple[str, ...] = ()
    description: str = ""
    is_step: bool = False
    title: str = ""
    error: str = ""

    @property
    def is_running(self) -> bool:
        """Whether the task is pending or being cancelled."""
        return self.status in UNFINISHED


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolView:
    """The content of `vmpool status`. The field names are keys of the JSON output.

    Attributes:
        master: The name of the leader's host, or "" if it cannot be identified.
        awaited: The names of the unreachable hosts that HA restarts are waiting for.
        ha_timeout_s: The HA timeout, or None if high availability is off.
        ha_pause: A notice if high availability is paused, otherwise "".
        pending_restarts: The lines of `restart_lines`.
        without_storage: The SRs that each live host cannot use, by host name.
        without_network: The networks that each live host is not attached to, by host name.
        without_kvm: The names of the hosts on which QEMU emulates the guests' CPUs.
        active_alerts: The number of active alerts by name, most urgent first.
    """

    name: str
    uuid: str
    master: str
    hosts: tuple[HostRow, ...]
    vms: tuple[VmRow, ...]
    tasks: tuple[TaskRow, ...]
    vms_by_state: Mapping[str, int] = field(default_factory=dict)
    rejected_hosts: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    awaited: tuple[str, ...] = ()
    ha_timeout_s: int | None = None
    ha_pause: str = ""
    retention_hold: str = ""
    pending_restarts: tuple[str, ...] = ()
    without_storage: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    without_network: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    without_kvm: tuple[str, ...] = ()
    failing_masters: Mapping[str, str] = field(default_factory=dict)
    active_alerts: Mapping[str, int] = field(default_factory=dict)
    departed_masters: tuple[str, ...] = ()
    # The result of `pool.get_fault_tolerance`.
    fault_tolerance: Mapping[str, str] = field(default_factory=dict)


def missing_storage(
    srs: Records, pbds: Records, hosts: Records, lost: frozenset[str]
) -> dict[str, tuple[str, ...]]:
    """Return the names of the shared SRs that each live host has not plugged, by host name.

    A host that lacks no shared SR but has no SR for disks at all gets the entry "any storage".
    Hosts that lack nothing are omitted.

    Args:
        lost: The references of the hosts that are not live.
    """
    plugged = {(pbd["SR"], pbd["host"]) for pbd in pbds.values() if pbd["currently_attached"]}
    with_disks = {ref for ref, sr in srs.items() if sr["content_type"] != "iso"}
    lacking = {}
    for host, record in hosts.items():
        if host in lost:
            continue
        names = [
            sr["name_label"]
            for ref, sr in srs.items()
            if sr["shared"] and (ref, host) not in plugged
        ]
        if not names and not any((ref, host) in plugged for ref in with_disks):
            names = ["any storage"]
        if names:
            lacking[record["name_label"]] = tuple(names)
    return lacking


def missing_networks(
    networks: Records, pifs: Records, hosts: Records, lost: frozenset[str]
) -> dict[str, tuple[str, ...]]:
    """Return the names of the networks that each live host lacks, by host name.

    Only networks to which another host is attached by a physical NIC or a VLAN count. Hosts that
    lack none are omitted.

    Args:
        lost: The references of the hosts that are not live.
    """
    connected: dict[str, set[str]] = {}
    for pif in pifs.values():
        if pif["currently_attached"] and (pif["physical"] or int(pif["VLAN"]) >= 0):
            connected.setdefault(pif["network"], set()).add(pif["host"])
    lacking = {
        record["name_label"]: tuple(
            networks[ref]["name_label"]
            for ref, attached in connected.items()
            if host not in attached
        )
        for host, record in hosts.items()
        if host not in lost
    }
    return {host: names for host, names in lacking.items() if names}


def awaited_hosts(pool: Mapping[str, Any], hosts: Records) -> tuple[str, ...]:
    """Return the names of the unreachable hosts that HA restarts are waiting for."""
    return tuple(hosts[ref]["name_label"] for ref in pool["ha_awaited_hosts"])


def hosts_without_kvm(hosts: Records) -> tuple[str, ...]:
    """Return the names of the hosts on which QEMU emulates the guests' CPUs."""
    return tuple(
        host["name_label"]
        for host in hosts.values()
        if host["software_version"].get("accelerator") == "tcg"
    )


def ha_timeout_s(pool: Mapping[str, Any]) -> int | None:
    """Return the HA timeout from a pool's record, or None if high availability is off."""
    return timeout_of(pool["ha_configuration"]) if pool["ha_enabled"] else None


def ha_pause_notice(pool: Mapping[str, Any]) -> str:
    """Return a notice with the end of the HA pause in a pool's record; "" if HA is not paused."""
    until = str(getattr(pool["ha_paused_until"], "value", pool["ha_paused_until"]))
    if until.startswith("1970"):
        return ""
    shown = format_time(datetime.fromisoformat(until))
    return (
        f"Failover is paused until {shown}: VMs are not restarted elsewhere if their host "
        "fails. Run `vmpool ha resume` to end the pause."
    )


def awaited_hosts_notice(names: tuple[str, ...]) -> str:
    """Return a notice that HA restarts are waiting for these hosts, and how to proceed."""
    return (
        f"{', '.join(names)} became unreachable at the same time. Protected VMs are restarted "
        "when enough of these hosts are live again. If the hosts are powered off, confirm that "
        "with `vmpool host declare-dead`."
    )


def lost_hosts(hosts: Records, metrics: Records) -> frozenset[str]:
    """Return the references of the hosts that are not live."""
    return frozenset(
        ref for ref, host in hosts.items() if not metrics.get(host["metrics"], {}).get("live")
    )


# The VM fields that `vm_rows` reads.
VM_FIELDS: Final = (
    *("uuid", "name_label", "power_state", "resident_on", "scheduled_to_be_resident_on"),
    *("is_a_template", "is_a_snapshot", "is_control_domain", "VCPUs_max", "memory_static_max"),
    "current_operations",
)


def vm_rows(vms: Records, hosts: Records, lost: frozenset[str]) -> tuple[VmRow, ...]:
    """Return a row for each VM except control domains, sorted by name.

    Args:
        lost: The references of the hosts that are not live.
    """
    rows = [_vm_row(ref, vm, hosts, lost) for ref, vm in vms.items() if not vm["is_control_domain"]]
    return tuple(sorted(rows, key=lambda row: (row.name.casefold(), row.uuid)))


def _vm_row(ref: str, vm: Mapping[str, Any], hosts: Records, lost: frozenset[str]) -> VmRow:
    resident_on = vm["resident_on"]
    scheduled_on = vm["scheduled_to_be_resident_on"]
    return VmRow(
        ref=ref,
        uuid=vm["uuid"],
        name=vm["name_label"],
        power_state=vm["power_state"],
        host=_name(hosts, resident_on if resident_on != NULL else scheduled_on),
        is_lost=resident_on in lost,
        is_host_unresponsive=bool(hosts.get(resident_on, {}).get("is_unresponsive")),
        # XenAPI counts a snapshot as a template too.
        is_template=bool(vm["is_a_template"]) and not vm["is_a_snapshot"],
        is_snapshot=bool(vm["is_a_snapshot"]),
        vcpus=int(vm["VCPUs_max"]),
        memory=int(vm["memory_static_max"]),
        operations=tuple(vm["current_operations"].values()),
    )


def host_rows(
    hosts: Records, metrics: Records, reserved: Mapping[str, int], master: str
) -> tuple[HostRow, ...]:
    """Return a row for each host, sorted by name.

    Args:
        reserved: The reserved memory in bytes, by host reference.
        master: The reference in `pool.master`.
    """
    rows = [
        HostRow(
            ref=ref,
            uuid=host["uuid"],
            name=host["name_label"],
            address=host["address"],
            is_live=bool(metrics.get(host["metrics"], {}).get("live")),
            is_unreachable=bool(host["is_unreachable"]),
            has_watchdog=bool(host["has_watchdog"]),
            is_enabled=bool(host["enabled"]),
            is_master=ref == master,
            memory_total=int(metrics.get(host["metrics"], {}).get("memory_total", 0)),
            reserved_memory=reserved.get(ref, 0),
            vms=len(host["resident_VMs"]),
            pending_power_action=host["pending_power_action"],
            unresponsive=HostState.UNRESPONSIVE.value if host["is_unresponsive"] else "",
            faults=_condition_texts(host, is_warning=False),
            warnings=_condition_texts(host, is_warning=True),
            # A leader of 0.3.0 lacks the field.
            security_updates=int(host.get("patch_status", {}).get("security_updates", 0)),
            needs_reboot=bool(host.get("patch_status", {}).get("reboot_reasons")),
        )
        for ref, host in hosts.items()
    ]
    return tuple(sorted(rows, key=lambda row: (row.name.casefold(), row.uuid)))


def _condition_texts(host: Mapping[str, Any], *, is_warning: bool) -> tuple[str, ...]:
    conditions = (x for x in host["conditions"].values() if x["dependency"] != "heartbeat")
    return tuple(x["text"] for x in conditions if (x["effect"] == "warning") == is_warning)


def task_rows(tasks: Records, titles: Records) -> tuple[TaskRow, ...]:
    """Return a row for each task and each request, oldest first. Steps follow their request.

    `titles` is the result of `read_task_titles`.
    """
    rows = {ref: _task_row(ref, task, titles.get(ref, {})) for ref, task in tasks.items()}
    parents = {
        ref: titles.get(ref, {}).get("parent") or x.get("subtask_of") for ref, x in tasks.items()
    }
    for ref in (titles.keys() & parents.values()) - tasks.keys():
        created = datetime.fromisoformat(titles[ref]["time"]).strftime("%Y%m%dT%H:%M:%SZ")
        gone = {"uuid": "", "name_label": "", "progress": 0, "error_info": (), "created": created}
        rows[ref] = _task_row(ref, gone | {"status": titles[ref]["status"]}, titles[ref])

    def path(ref: str) -> tuple[tuple[str, int, str], ...]:
        parent = parents.get(ref)
        order = int(titles.get(ref, {}).get("sequence", 0))
        return (*(path(parent) if parent in rows else ()), (rows[ref].created, order, ref))

    ordered = sorted(rows, key=path)
    return tuple(replace(rows[ref], is_step=parents.get(ref) in rows) for ref in ordered)


def _task_row(ref: str, task: Mapping[str, Any], title: Mapping[str, str]) -> TaskRow:
    return TaskRow(
        ref=ref,
        uuid=task["uuid"],
        name=task["name_label"],
        status=task["status"],
        progress=float(task["progress"]),
        created=str(getattr(task["created"], "value", task["created"])),
        about=title.get("vm_name", ""),
        error_info=tuple(task["error_info"]),
        description=describe_task(task),
        title=title.get("title") or readable(describe_method(task["name_label"])),
        error=title.get("error") or readable(" ".join(task["error_info"][:1])),
    )


def count_states(rows: tuple[VmRow, ...]) -> dict[str, int]:
    """Count the VMs by power state, excluding templates and snapshots.

    VMs whose host is not live are counted under a separate key.
    """
    counts: dict[str, int] = {}
    for row in rows:
        if not (row.is_template or row.is_snapshot):
            state = "on an unreachable host" if row.is_lost else row.power_state
            counts[state] = counts.get(state, 0) + 1
    return counts


def _name(records: Records, ref: str) -> str:
    if ref == NULL:
        return ""
    return str(records.get(ref, {}).get("name_label", ref))
