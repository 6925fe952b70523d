"""Loads the state of a real pool for a simulation, and saves it as a savepoint file.

The source is an exported event log, a master's log replica, or a savepoint file. Only the export is
replayed from its first event. Loading the other two takes time in proportion to the size of the
pool, regardless of the length of its log.

The loaded state has no password hashes, token hashes or migration tickets.
"""

import asyncio
import hashlib
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from pool_master.core.apply.record import apply_record
from pool_master.core.log.codec import events_of, without_ticket
from pool_master.core.log.json_lines import LINE_BYTES_MAX, InvalidExport, parse_export
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.state import arguments
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, open_savepoint, seal_savepoint
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.leader.savepoints import NoStream
from pool_master.shell.log.follower import Follower, HistoryBroken
from pool_master.shell.log.replica import LogReplica
from shared.process.files import write_atomically
from shared.protocol.codec import DecodeError
from vmpool.simulator.runs.topology import (
    BootTime,
    MachineRoles,
    assumed_boot_time_s,
    assumptions_of,
    leader_of,
    machines_of,
    measured_boot_time_s,
)

SQLITE_HEADER: Final = b"SQLite format 3\0"
# A savepoint file is this text, the savepoint's schema, a newline and the sealed savepoint.
SAVEPOINT_HEADER: Final = b"vmpool savepoint "
HEADER_BYTES_MAX: Final = 32
# The names of simulated masters, and the separator in the keys of simulated disks.
RESERVED_NAME: Final = re.compile(r"master\d|.*\|.*|", re.DOTALL)


class IncidentError(Exception):
    """A real pool cannot be simulated. The message gives the reason."""


@dataclass(frozen=True)
class Incident:
    """The state of a real pool, from which any number of simulations can start."""

    pool: Pool

    @property
    def hosts(self) -> list[Host]:
        """The pool's hosts, in the order in which they joined."""
        return list(self.pool.hosts.values())

    @cached_property
    def machines(self) -> tuple[MachineRoles, ...]:
        """The pool's machines: first the hosts, then the machines that run no guests."""
        return machines_of(self.pool)

    @property
    def leader(self) -> str:
        """The name of the leader's machine."""
        return leader_of(self.pool, self.machines).name

    @property
    def unreachable_hosts(self) -> tuple[str, ...]:
        """The names of the hosts that are unreachable or declared dead."""
        return tuple(x.name_label for x in self.hosts if not self.pool.is_reachable(x.ref))

    @property
    def assumptions(self) -> tuple[str, ...]:
        """A sentence for each fact that a simulation needs, and that the event log lacks."""
        return tuple(each.text for each in assumptions_of(self.pool, self.machines))

    @cached_property
    def _assumed_boot_time_s(self) -> float:
        return assumed_boot_time_s(self.pool)

    def boot_time(self, vm: Vm) -> BootTime:
        """Return the time from the VM's start to its first response."""
        measured_s = measured_boot_time_s(vm)
        return BootTime(measured_s or self._assumed_boot_time_s, is_assumed=not measured_s)

    def machine(self, name: str) -> MachineRoles:
        """Return the machine with this name or UUID.

        Raises:
            IncidentError: the pool has no such machine.
        """
        for machine in self.machines:
            if name in (machine.name, machine.uuid):
                return machine
        known = ", ".join(repr(machine.name) for machine in self.machines)
        raise IncidentError(f"the pool has no machine {name!r}; its machines are {known}")

    def vm(self, name: str) -> Vm:
        """Return the VM with this name or UUID. Templates and snapshots do not count.

        Raises:
            IncidentError: no VM, or more than one VM, has this name.
        """
        vms = filter(is_guest, self.pool.vms.values())
        found = [vm for vm in vms if name in (vm.config.name_label, vm.uuid)]
        if not found:
            raise IncidentError(f"the pool has no VM {name!r}; `vmpool vm list` shows the names")
        if len(found) > 1:
            uuids = ", ".join(vm.uuid for vm in found)
            raise IncidentError(f"several VMs are named {name!r}; use one of the UUIDs {uuids}")
        return found[0]


def load_incident(path: Path) -> Incident:
    """Read a file from `vmpool log export` or `vmpool log savepoint`, or a master's log replica.

    The file is not changed, so the replica of a running master can be used. The call blocks, and
    must not be made in an event loop.

    Raises:
        IncidentError: the file is unreadable or invalid, or its pool cannot be simulated.
    """
    try:
        pool = _read_pool(path)
    except OSError as error:
        raise IncidentError(f"{path} cannot be read: {error}") from error
    except (InvalidExport, HistoryBroken) as error:
        raise IncidentError(f"{path}: {error}") from error
    except DecodeError as error:
        raise IncidentError(
            f"{path}: an event cannot be decoded: {error}; if a newer version of vmpool wrote the "
            "log, upgrade vmpool"
        ) from error
    incident = Incident(pool)
    if obstacle := _find_obstacle(incident):
        raise IncidentError(f"{path}: {obstacle}")
    _remove_secrets(pool)
    # Only clients from before the simulation would need the many tombstones of an old pool.
    pool.tombstones.clear()
    return incident


def save_incident(incident: Incident, path: Path) -> None:
    """Write a savepoint file, which only its owner can read.

    Raises:
        OSError: the file cannot be written.
    """
    header = b"%b%d\n" % (SAVEPOINT_HEADER, SAVEPOINT_SCHEMA)
    write_atomically(path, header + seal_savepoint(incident.pool, _digest(header)), mode=0o600)


def _digest(header: bytes) -> bytes:
    """Return the hash to which a savepoint file is tied, in place of a log record's hash."""
    return hashlib.sha256(header).digest()


def _read_pool(path: Path) -> Pool:
    with path.open("rb") as file:
        # The first bytes are not consumed, so that the file may be a pipe.
        start = file.peek(HEADER_BYTES_MAX)
        if start.startswith(SAVEPOINT_HEADER):
            return _open_savepoint_file(path, file.readline(HEADER_BYTES_MAX), file.read())
        if not start.startswith(SQLITE_HEADER):
            return _replay_export(iter(partial(file.readline, LINE_BYTES_MAX), b""))
    return asyncio.run(_load_replica(path))


def _open_savepoint_file(path: Path, header: bytes, sealed: bytes) -> Pool:
    schema = header.removeprefix(SAVEPOINT_HEADER).strip()
    advice = "create it again with `vmpool log savepoint`"
    if sealed and schema.isdigit() and int(schema) != SAVEPOINT_SCHEMA:
        age = "a newer" if int(schema) > SAVEPOINT_SCHEMA else "an older"
        raise IncidentError(
            f"{path}: the savepoint is from {age} version of vmpool; use that version, or {advice}"
        )
    try:
        return open_savepoint(sealed, _digest(header))
    except (DecodeError, LookupError, TypeError) as error:
        raise IncidentError(f"{path}: the savepoint is truncated or damaged; {advice}") from error


def _replay_export(lines: Iterable[bytes]) -> Pool:
    pool = Pool()
    for _, record in parse_export(lines):
        apply_record(pool, events_of(record))
    return pool


async def _load_replica(path: Path) -> Pool:
    replica = await LogReplica.open_read_only(path)
    try:
        follower = Follower(NoStream(), replica)
        await follower.load_replica()
    finally:
        await replica.close()
    return follower.pool


def _find_obstacle(incident: Incident) -> str:
    """Return the reason why the pool cannot be simulated, or "" if it can."""
    if not incident.hosts:
        return "the log has no hosts"
    for name, count in Counter(machine.name for machine in incident.machines).items():
        if count > 1:
            return f"cannot simulate the pool, because several hosts are named {name!r}; rename one"
    for host in incident.hosts:
        if RESERVED_NAME.fullmatch(host.name_label):
            return (
                f"cannot simulate the host {host.name_label!r}, because its name is empty, "
                "contains '|' or is that of a simulated master; rename the host"
            )
    for operation in incident.pool.in_flight(Operation).values():
        if isinstance(operation.arguments, arguments.Outgoing | arguments.Incoming):
            return (
                "cannot simulate the pool while a VM migrates to or from another pool; try again "
                "after the migration"
            )
    return ""


def _remove_secrets(pool: Pool) -> None:
    """Remove the log's key, the hashes of passwords and tokens, and the tickets for migrations."""
    for record in list(pool.pools.values()):
        pool.put(with_changes(record, log_key=""))
    for subject in list(pool.subjects.values()):
        pool.put(with_changes(subject, credential="", totp_enrolment=""))
    for task in list(pool.tasks.values()):
        parameters = tuple(map(without_ticket, task.parameters))
        pool.put(with_changes(task, parameters=parameters, result=""))
