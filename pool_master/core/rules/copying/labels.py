"""Gives a new copy of a VM or disk the name and description that its request has."""

from dataclasses import dataclass

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.state import arguments as args
from pool_master.core.state.storage import NewDisk
from pool_master.core.state.with_changes import with_changes


def with_description(events: list[ev.Event], description: str) -> list[ev.Event]:
    """Return the events that begin or create a copy of a VM, with its description unless ""."""

    def describe(event: ev.Event) -> ev.Event:
        match event:
            case ev.VmCreated(config=config):
                return with_changes(
                    event, config=with_changes(config, name_description=description)
                )
            case sev.StorageOperationAccepted(arguments=args.Clone() as clone):
                return with_changes(event, arguments=with_changes(clone, description=description))
            case _:
                return event

    return [*map(describe, events)] if description else events


@dataclass(frozen=True, slots=True)
class DiskLabels:
    """The name and description of a new disk. "" keeps that of the original."""

    name: str
    description: str

    def apply(self, disk: NewDisk) -> NewDisk:
        """Return the plan for the disk with these labels."""
        config = with_changes(
            disk.config,
            name_label=self.name or disk.config.name_label,
            name_description=self.description or disk.config.name_description,
        )
        return with_changes(disk, config=config)

    def apply_to(self, accepted: sev.StorageOperationAccepted) -> list[ev.Event]:
        """Return the acceptance of an operation that creates one disk, with these labels."""
        return [with_changes(accepted, new_disks=tuple(map(self.apply, accepted.new_disks)))]
