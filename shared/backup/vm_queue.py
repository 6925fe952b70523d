"""Decides which VM of a run is backed up next, within the limits of the store and of each host."""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

# The stalled backups that do not count towards the limit of the store. Each keeps a process, a
# snapshot and its share of the pool's transfers.
STALLED_MAX: Final = 4


class Limits(NamedTuple):
    """The numbers of VMs that may be backed up concurrently. A `machine` of 0 is no limit."""

    store: int
    host: int
    machine: int = 0


class VmQueue:
    """The VMs that wait for their backup. `hosts` has the source host of each VM.

    The VMs that are not `local` are shared: any master's machine may take them.

    A stalled backup gives its place to another VM. Each limit is then exceeded by at most its own
    value, so a hung host or store does not collect the snapshots of all VMs.
    """

    def __init__(self, hosts: Mapping[str, str], local: Collection[str] = ()) -> None:
        self._hosts, self._local, self.host_count = hosts, local, len({*hosts.values()})
        # By host and by whether they are local: the VMs in their order.
        self._waiting: dict[tuple[str, bool], dict[str, None]] = {}
        for vm in hosts:
            self.add(vm)

    @property
    def has_shared_vms(self) -> bool:
        """Whether a shared VM is waiting."""
        return not all(is_local for _, is_local in self._waiting)

    def add(self, vm: str) -> None:
        """Let one of the queue's VMs wait."""
        self._waiting.setdefault(self._key(vm), {})[vm] = None

    def discard(self, vm: str) -> None:
        """Remove a VM, if it is waiting."""
        if vms := self._waiting.get(key := self._key(vm)):
            vms.pop(vm, None)
            if not vms:
                del self._waiting[key]

    def _key(self, vm: str) -> tuple[str, bool]:
        return self._hosts.get(vm, vm), vm in self._local

    def pop(
        self,
        limits: Limits,
        running: Mapping[str, bool],
        *,
        local: bool = True,
        shared: bool = True,
    ) -> str | None:
        """Remove and return a VM of the selected kinds that may start now.

        `running` says for each VM in progress whether it is stalled.
        """
        store, host, _ = limits
        if len(running) - min(sum(running.values()), store, STALLED_MAX) >= store:
            return None
        loads = Counter(self._key(vm)[0] for vm in running)
        idle = Counter(self._key(vm)[0] for vm, is_stalled in running.items() if is_stalled)
        selected = (key for key in self._waiting if (local if key[1] else shared))
        free = (key for key in selected if loads[key[0]] - min(idle[key[0]], host) < host)
        # Among equally loaded hosts, the longest queue would otherwise finish last, and alone.
        chosen = min(free, key=lambda key: (loads[key[0]], -len(self._waiting[key])), default=None)
        if chosen is None:
            return None
        self.discard(vm := next(iter(self._waiting[chosen])))
        return vm
