"""The facts that a failover forecast needs, and that the pool's state does not provide.

The daily forecast stores its assumptions in the event log, so they are data, and `Assumption.text`
derives the sentence. docs/how-to/test-failover.md lists all of them.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

NAMES_MAX: Final = 4
NAME_BYTES_MAX: Final = 64


# Key of stored data: do not reword.
class Topic(StrEnum):
    """The subject of an assumption."""

    MASTERS = "masters"
    DEGRADED_MASTERS = "degraded-masters"
    DEGRADED_HOSTS = "degraded-hosts"
    UNRESPONSIVE_HOSTS = "unresponsive-hosts"
    FENCE_DEVICES = "fence-devices"
    DISK_LOCKS = "disk-locks"
    STORAGE_ON_MACHINE = "storage-on-machine"
    EXTERNAL_STORAGE = "external-storage"
    BOOT_TIME = "boot-time"
    READY_PORT = "ready-port"
    STALLED_REPLICATION = "stalled-replication"
    DATA_LOSS = "data-loss"
    SWITCH_OUTAGE = "switch-outage"
    POWER_FAILURE = "power-failure"
    NO_OPERATOR = "no-operator"
    SPEED = "speed"


_TEXTS: Final = {
    Topic.MASTERS: "The event log does not name the masters. They are assumed to be {names}.",
    Topic.DEGRADED_MASTERS: "These degraded masters are assumed to be down: {names}.",
    Topic.DEGRADED_HOSTS: "The current conditions of {names} are assumed to last.",
    Topic.UNRESPONSIVE_HOSTS: (
        "These hosts are simulated as live, although they miss heartbeats or are being fenced: "
        "{names}. Save the pool's state again when they have recovered."
    ),
    Topic.FENCE_DEVICES: (
        "The fence device of a failed machine is assumed not to respond, like a BMC without power. "
        "Restarts then wait for the HA timeout."
    ),
    Topic.DISK_LOCKS: (
        "These SRs are assumed to release the disk locks of a failed host after {seconds} s: "
        "{names}. Their setting lock-release-s changes this time."
    ),
    Topic.STORAGE_ON_MACHINE: (
        "The server of these SRs is a machine of the pool, so their VMs are assumed to be down "
        "while it is off: {names}."
    ),
    Topic.EXTERNAL_STORAGE: (
        "These shared SRs are assumed to need no single machine of the pool: {names}."
    ),
    Topic.BOOT_TIME: "A VM whose boot time was never measured is assumed to boot in {seconds} s.",
    Topic.READY_PORT: (
        "A ready-port that has never accepted a connection is assumed to stay closed, so "
        "dependent VMs wait for ready-wait-s."
    ),
    Topic.STALLED_REPLICATION: (
        "A replication that is failing, late or new is assumed to make no progress."
    ),
    Topic.DATA_LOSS: (
        "Data loss is at least the replication interval. A slow replication adds to it."
    ),
    Topic.SWITCH_OUTAGE: "The switch outage lasts {seconds} s, and also cuts off shared storage.",
    Topic.POWER_FAILURE: (
        "After the power failure, all machines and the storage run again after {seconds} s."
    ),
    Topic.NO_OPERATOR: "No operator acts during a failover.",
    Topic.SPEED: (
        "A host is assumed to start a guest in {seconds} s. Guests that boot together use all "
        "their VCPUs, and share the host's CPUs. Other load, such as that of the storage, is not "
        "simulated. Leave a margin for it in each RTO."
    ),
}


class Assumption(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """One assumption. It names no VM, so that users with a scoped role may read it (I32).

    Attributes:
        names: The first few machines or SRs that it concerns. `omitted` counts the others.
        seconds: The assumed duration, if the topic has one.
    """

    topic: Topic
    names: Annotated[
        tuple[Annotated[str, Meta(max_length=NAME_BYTES_MAX)], ...], Meta(max_length=NAMES_MAX)
    ] = ()
    omitted: int = 0
    seconds: int = 0

    @property
    def text(self) -> str:
        """The assumption in whole sentences, on one line."""
        names = ", ".join(self.names) + (f" and {self.omitted} more" if self.omitted else "")
        return _TEXTS[self.topic].format(names=names, seconds=self.seconds)


def assume_about(topic: Topic, names: Sequence[str], *, seconds: int = 0) -> list[Assumption]:
    """Return a list with the assumption about these objects, or an empty one if there are none."""
    shown = tuple(map(_shorten, names[:NAMES_MAX]))
    return [Assumption(topic, shown, len(names) - len(shown), seconds)] if names else []


def _shorten(name: str) -> str:
    printable = "".join(x if x.isprintable() else " " for x in name[:NAME_BYTES_MAX])
    return printable.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
