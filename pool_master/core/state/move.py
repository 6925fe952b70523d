"""The record of a move or copy of disks between hosts, and its steps.

The steps are part of an event, so their format is permanent too (I20).

See docs/design/migration.md#moves-with-snapshots.
"""

from typing import ClassVar

from msgspec import Struct, field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state import arguments as args
from pool_master.core.state.storage import NewDisk
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import NULL_HOST, NULL_VDI, NULL_VM, HostRef, SrRef, TaskRef, VdiRef, VmRef


class _Step(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """One step of a move. `size_bytes` estimates the data that it transfers."""

    size_bytes: int = 0


class CreateStep(_Step, frozen=True, kw_only=True):
    """Create `disk`: an empty disk, or a snapshot of `disk.source`, which an earlier step created."""

    disk: NewDisk


class ResizeStep(_Step, frozen=True, kw_only=True):
    """Enlarge the new disk `disk` to `size` bytes."""

    disk: VdiRef
    size: int


class SendStep(_Step, frozen=True, kw_only=True):
    """Give the new disk `disk` the content of `source`. It has that of `base`, or is empty.

    With `end`, only the bytes from `start` to that offset are sent, after the earlier parts.
    """

    source: VdiRef
    disk: VdiRef
    base: VdiRef = NULL_VDI
    start: int = 0
    end: int = 0


class VtpmStep(_Step, frozen=True, kw_only=True):
    """Copy the TPM state of a VM or snapshot from the host `source` to the move's destination.

    `sr_uuid` names the SR that receives the state. For that host's VTPM directory, it is "", or
    HOST_DIRECTORY if the state leaves an SR.
    """

    vm: VmRef
    source: HostRef
    sr_uuid: str = ""


class HandOverStep(_Step, frozen=True, kw_only=True):
    """Migrate the running guest, and the disks in `vdi_map`.

    Attributes:
        copied: the complete copy of each of these disks that the guest does not write to. The other
            disks are mirrored.
        bases: new snapshots with the content of the mirrored disks' backing images, by that image.
    """

    vdi_map: dict[VdiRef, SrRef] = field(default_factory=dict)
    options: StringMap = field(default_factory=dict)
    copied: dict[VdiRef, VdiRef] = field(default_factory=dict)
    bases: dict[VdiRef, VdiRef] = field(default_factory=dict)


MoveStep = CreateStep | ResizeStep | SendStep | VtpmStep | HandOverStep


def created_disks(steps: tuple[MoveStep, ...]) -> list[NewDisk]:
    """Return the disks that these steps create."""
    return [step.disk for step in steps if isinstance(step, CreateStep)]


class Move(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """A move or copy in flight. The leader runs its steps as ordinary operations.

    Attributes:
        identity: the ID of the client's command, from which the steps' tasks are derived.
        kind: MIGRATE_SEND if the copies replace the originals, and otherwise COPY.
        vm: the VM that moves or is copied; null for a single disk.
        power_state: the VM's power state at the acceptance.
        destination: the host that receives the copies.
        copies: the copy of each original disk. The originals are locked until the move ends.
        clone: the VM that a copy creates, if any.
        returns: the reference that the task returns.
        network: the network for the transfers, or "" for the pool's migration network.
        ejects_media: the CDs that the destination cannot access are ejected if the move succeeds.
        step: the number of steps that have begun.
        tasks: the tasks of the step that has begun last.
        error_info: the error of a step.
    """

    # Null, so that a host failure ends only the step that the host executes.
    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    identity: str
    kind: VmOperation
    vm: VmRef = NULL_VM
    power_state: PowerState = PowerState.HALTED
    destination: HostRef
    steps: tuple[MoveStep, ...]
    copies: dict[VdiRef, VdiRef]
    clone: args.Clone | None = None
    returns: str
    network: str = ""
    ejects_media: bool = False
    step: int = 0
    tasks: tuple[TaskRef, ...] = ()
    error_info: tuple[str, ...] = ()
    is_cancelling: bool = False

    @property
    def new_disks(self) -> list[NewDisk]:
        """All disks that the steps create, including those that only serve to build the copies."""
        return created_disks(self.steps)

    @property
    def swapped(self) -> dict[VdiRef, VdiRef]:
        """The `copies` that replace their originals at the end, instead of in a live migration."""
        copied = [x for step in self.steps if isinstance(step, HandOverStep) for x in step.copied]
        return {vdi: copy for vdi, copy in self.copies.items() if vdi not in copied}
