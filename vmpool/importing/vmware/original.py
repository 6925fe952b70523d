"""The VM on VMware. This module has all calls that change it, and none of them deletes data."""

import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from pyVmomi import vim, vmodl

from shared.images.formats.blocks import Blocks
from vmpool.client.errors import OperationError
from vmpool.client.progress import Notice
from vmpool.importing.vmware.hardware import DEVICE, Disk, devices_of, disks_in
from vmpool.importing.vmware.session import TASK_TIMEOUT_S, Session, VmwareFault, poll

SNAPSHOT_NAME: Final = "vmpool-import"
QUERIES_MAX: Final = 100_000
QUERY_TIMEOUT_S: Final = 3_600.0
_UNKNOWN_CHANGES: Final = (vim.fault.FileFault, vim.fault.NotFound, vmodl.fault.InvalidArgument)
_POWER_ON_EVENTS: Final = [
    "VmPoweredOnEvent",
    "DrsVmPoweredOnEvent",
    "VmRestartedOnAlternateHostEvent",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """One reading of a VM's properties. `config` and `runtime` are vSphere's data objects."""

    config: Any
    runtime: Any
    disks: list[Disk]
    own_snapshots: list[Any]
    foreign_snapshots: list[str]
    used_bytes: int
    has_tools: bool

    @property
    def is_off(self) -> bool:
        """Whether the VM is powered off. A suspended VM is not."""
        return bool(self.runtime.powerState == "poweredOff")

    @property
    def nics(self) -> list[Any]:
        """The NICs in their order."""
        return devices_of(self.config, DEVICE.VirtualEthernetCard)


class Original:
    """The VM with an instance UUID. `entity` is its managed object."""

    def __init__(self, session: Session, uuid: str) -> None:
        self._session, self._uuid = session, uuid
        if len(found := session.inventory.get(uuid, [])) != 1:
            advice = "register one of them again" if found else "create a new plan"
            raise OperationError(
                f"VMware has {len(found)} VMs with the instance UUID {uuid}: {advice}"
            )
        ((self.entity, self._name),) = found
        # The description of vmpool's snapshots. It identifies them even without the state file.
        self._signature = f"vmpool/{session.plan.pool}/{uuid}"

    def status(self) -> Status:
        """Read the VM. Fail if its host is disconnected, because vCenter's data is then stale."""
        paths = ("config", "runtime", "snapshot", "summary.storage", "guest.toolsRunningStatus")
        config, runtime, tree, storage, tools = self._session.read(self.entity, *paths)
        if (
            not config
            or config.instanceUuid != self._uuid
            or runtime.connectionState != "connected"
        ):
            raise OperationError("the original is inaccessible: check its host and its datastores")
        own, foreign, pending = [], [], [*(tree.rootSnapshotList if tree else ())]
        while pending:
            pending += (node := pending.pop()).childSnapshotList
            if (node.name, node.description) == (SNAPSHOT_NAME, self._signature):
                own.append(node.snapshot)
            else:
                foreign.append(node.name)
        disks = disks_in(config)
        size = sum(x.size for x in disks)
        return Status(
            config=config,
            runtime=runtime,
            disks=disks,
            own_snapshots=own,
            foreign_snapshots=foreign,
            used_bytes=min(size, int(storage.committed)) if storage else size,
            has_tools=tools in {"guestToolsRunning", "guestToolsExecutingScripts"},
        )

    def await_tasks(self, timeout_s: float = TASK_TIMEOUT_S) -> None:
        """Wait for the VM's running tasks, such as those of a command that has crashed."""

        def is_running(task: Any) -> bool:
            with suppress(VmwareFault):  # The task has expired, or is another user's.
                return self._session.read(task, "info.state")[0] in {"queued", "running"}
            return False

        if tasks := [*filter(is_running, self._session.read(self.entity, "recentTask")[0] or ())]:
            with self._session.progress.track_task(f"Waiting for a task of {self._name}"):
                if all(any(map(is_running, tasks)) for _ in poll(timeout_s)):
                    raise OperationError("a task of the original does not end: see VMware's tasks")

    def version(self) -> str:
        """Return a text that changes with the configuration, the disks and the power-on events."""
        status = self.status()
        disks = (f"{x.identity}/{x.content_id}" for x in status.disks)
        return f"{status.config.changeVersion} {self.last_power_on()} {' '.join(disks)}"

    # --- snapshots and changed block tracking

    @contextmanager
    def snapshot(self) -> Iterator[Any]:
        """Yield a new snapshot without memory, and remove it afterwards."""
        create = partial(self.entity.CreateSnapshot, SNAPSHOT_NAME, self._signature, False, False)
        try:
            yield self._session.run_task(f"Taking a snapshot of {self._name}", create)
        except BaseException:
            try:
                self.remove_own_snapshots()
            except OperationError as error:
                text = f"{self._name} may keep the snapshot {SNAPSHOT_NAME} until the next command"
                self._session.progress.notify(f"{text}: {error}", Notice.WARNING)
            raise
        self.remove_own_snapshots()

    def remove_own_snapshots(self) -> None:
        """Remove vmpool's snapshots, but not their children."""
        self.await_tasks()
        for snapshot in self.status().own_snapshots:
            remove = partial(snapshot.Remove, removeChildren=False, consolidate=True)
            self._session.run_task(f"Removing the snapshot of {self._name}", remove)
            if self.status().runtime.consolidationNeeded:
                text = f"The disks of {self._name} need consolidation: consolidate them in vSphere."
                self._session.progress.notify(text, Notice.WARNING)

    def enable_tracking(self) -> None:
        """Enable changed block tracking, which begins with the next snapshot."""
        self._reconfigure(changeTrackingEnabled=True)

    def discard_tracking(self) -> None:
        """Disable changed block tracking, and make that effective with a snapshot."""
        self._reconfigure(changeTrackingEnabled=False)
        with self.snapshot():
            pass

    def changed_blocks(self, snapshot: Any, disk: Disk, since: str) -> Blocks | None:
        """Return the changes since a change ID, or None if VMware cannot tell."""
        blocks, start, deadline = Blocks(disk.size), 0, time.monotonic() + QUERY_TIMEOUT_S
        query = partial(self.entity.QueryChangedDiskAreas, snapshot, disk.key)
        for _ in range(QUERIES_MAX):
            try:
                answer = self._session.call(partial(query, start, since))
            except VmwareFault as error:
                if not isinstance(error.fault, _UNKNOWN_CHANGES):
                    raise
                return None
            areas = [(x.start, x.length) for x in answer.changedArea]
            if not all(0 <= at <= at + length <= disk.size for at, length in areas):
                raise OperationError(
                    f"VMware reports changes outside {disk.label}: reset its change tracking"
                )
            for area in areas:
                blocks.add(*area)
            end = answer.startOffset + answer.length
            if not answer.startOffset <= start < end or time.monotonic() > deadline:
                break
            if (start := end) >= disk.size:
                return blocks
        raise OperationError(
            f"VMware's list of changes in {disk.label} has gaps or does not end: reset its change tracking"
        )

    # --- power and NICs

    def last_power_on(self) -> float:
        """Return the server's Unix time of the last power-on, or 0 if it has no such event."""

        def query() -> float:
            # Unlike QueryEvents, a collector also works on a host without vCenter.
            entity = vim.event.EventFilterSpec.ByEntity(entity=self.entity, recursion="self")
            spec = vim.event.EventFilterSpec(entity=entity, eventTypeId=_POWER_ON_EVENTS)
            collector = self._session.content.eventManager.CreateCollector(spec)
            (events,) = self._session.read(collector, "latestPage")
            collector.Remove()
            return max((float(x.createdTime.timestamp()) for x in events or ()), default=0.0)

        return self._session.call(query)

    def is_off_since(self, last_power_on: float) -> bool:
        """Return whether the VM is off, and has not run in the meantime."""
        self.await_tasks()
        return self.status().is_off and self.last_power_on() <= last_power_on

    def assert_off_since(self, last_power_on: float) -> None:
        """Raise an `OperationError` unless `is_off_since` holds."""
        if not self.is_off_since(last_power_on):
            raise OperationError(
                "the original was powered on, so the pass does not count: keep it off, and repeat the command"
            )

    def request_shutdown(self) -> None:
        """Ask VMware Tools to shut the guest down."""
        self._session.call(self.entity.ShutdownGuest, is_change=True)

    def await_off(self, timeout_s: float) -> bool:
        """Return whether the VM is off within the timeout."""
        with self._session.progress.track_task(f"Waiting for {self._name} to shut down"):
            return any(self.status().is_off for _ in poll(timeout_s))

    def power_off(self) -> None:
        """Power the VM off without a shutdown."""
        try:
            self._session.run_task(f"Powering off {self._name}", self.entity.PowerOff)
        except VmwareFault:
            if not self.status().is_off:
                raise

    def power_on(self) -> None:
        """Power the VM on, if it is off."""
        if self.status().is_off:
            self._session.run_task(f"Powering on {self._name}", self.entity.PowerOn)

    def connect_nics(self, keys: Collection[int], *, is_connected: bool) -> None:
        """Set whether these NICs connect at power-on. In a running VM, also connect them now."""
        status, changes = self.status(), []
        for nic in status.nics:
            if nic.key in keys and nic.connectable.startConnected != is_connected:
                nic.connectable.startConnected = is_connected
                nic.connectable.connected |= is_connected and not status.is_off
                changes.append(DEVICE.VirtualDeviceSpec(operation="edit", device=nic))
        if changes:
            self._reconfigure(deviceChange=changes)

    def _reconfigure(self, **changes: Any) -> None:
        start = partial(self.entity.Reconfigure, vim.vm.ConfigSpec(**changes))
        self._session.run_task(f"Reconfiguring {self._name}", start)
