"""Stores the domains of a simulated cluster, in memory or in a shared directory.

Domains are stored by host. `move` is atomic, so that a guest is on exactly one host at all times,
even if a process is killed. Nothing is flushed to disk, because the directory represents the hosts'
memory, which a power failure erases.
"""

import contextlib
import fcntl
import os
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final, Protocol

from msgspec import Struct

from host_agent.shell.simulated.small_files import replace_file
from shared.protocol.codec import decode, encode
from shared.protocol.messages import DomainChange, DomainConfig, DomainState
from shared.protocol.storage import DiskConfig

_DEAD: Final = ".dead"
_IMAGES: Final = ".images"
_LOCK: Final = ".lock"


class SimulatedDomain(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A domain of a simulated host. Times refer to the fabric's clock, and 0 means never.

    Attributes:
        domid: The domain ID, or -1 if the domain has no process.
        changes: The number of changes so far, of which `last_change` is the latest.
        powers_off_at: The time at which a requested shutdown completes.
        moves_to: The destination host of an outgoing migration, which completes at `moves_at`.
        moves_disks: The disks that this migration replaces, as configured on the destination.
        comes_from: The source host, if this is an incoming copy, which has never run.
        is_undecided: The hand-over was interrupted. The domain is paused until the agent decides.
        has_run: Its VCPUs have run on this host. If not, it has written nothing here.
        watchdog_change: The value of `changes` after the last reset by the guest's watchdog.
        presses: The number of power button presses.
        dimms: The number of hot-plugged DIMMs. `config` includes their memory.
        devices_max: The number of disks and NICs for which it has slots, or 0 for no limit.
        is_asleep: The running guest has suspended itself to RAM.
        is_frozen: Its host has self-fenced. The guest executes nothing, whatever its `state`.
        disk_error: The disk error that has paused the guest, such as "vda: I/O error".
        full_devices: The devices on which that error is a lack of space.
        cpu_demand: The load that each VCPU demands (0 to 1), if it overrides the VM's setting.
    """

    config: DomainConfig
    state: DomainState
    domid: int
    changes: int = 0
    dimms: int = 0
    last_change: DomainChange = DomainChange.STARTED
    powers_off_at: float = 0.0
    moves_to: str = ""
    moves_at: float = 0.0
    moves_disks: tuple[DiskConfig, ...] = ()
    comes_from: str = ""
    is_undecided: bool = False
    has_run: bool = False
    watchdog_change: int = 0
    presses: int = 0
    devices_max: int = 0
    is_asleep: bool = False
    is_frozen: bool = False
    disk_error: str = ""
    full_devices: tuple[str, ...] = ()
    cpu_demand: float | None = None


class FabricStore(Protocol):
    """The storage of a fabric's domains, suspend images and host power states."""

    def lock(self) -> AbstractContextManager[None]:
        """Lock out other processes while the block runs."""
        ...

    def hosts(self) -> list[str]:
        """Return the names of all hosts that have ever had a domain, or are without power."""
        ...

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, sorted by VM UUID."""
        ...

    def stamps(self, host: str) -> dict[str, object]:
        """Return, by VM UUID, a value that changes whenever the domain does.

        This is cheaper than reading the domains.
        """
        ...

    def read(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return a VM's domain on a host, or None."""
        ...

    def write(self, host: str, domain: SimulatedDomain) -> None:
        """Store a domain, replacing the previous state."""
        ...

    def remove(self, host: str, vm_uuid: str) -> None:
        """Remove a domain, if it exists."""
        ...

    def move(self, source: str, destination: str, vm_uuid: str) -> None:
        """Atomically move a domain to another host, replacing any domain of the VM there."""
        ...

    def write_image(self, image: str, domain: SimulatedDomain) -> None:
        """Store a domain as the suspend image `image`, which all hosts can read."""
        ...

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return the domain in a suspend image, or None.

        A "#" and the rest of the name are ignored. That suffix only distinguishes copies of an
        image.
        """
        ...

    def remove_image(self, image: str) -> None:
        """Remove a suspend image, if it exists."""
        ...

    def is_dead(self, host: str) -> bool:
        """Return whether the host is without power."""
        ...

    def set_dead(self, host: str, *, dead: bool) -> None:
        """Cut or restore the host's power."""
        ...


class MemoryStore:
    """An in-memory `FabricStore` for a single process."""

    def __init__(self) -> None:
        self._domains: dict[str, dict[str, SimulatedDomain]] = {}
        self._dead: set[str] = set()
        self._images: dict[str, SimulatedDomain] = {}

    def lock(self) -> AbstractContextManager[None]:
        """Return a null context, because no await separates a read from its write."""
        return contextlib.nullcontext()

    def hosts(self) -> list[str]:
        """Return the sorted names of all hosts."""
        return sorted(self._domains.keys() | self._dead)

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, sorted by VM UUID."""
        by_vm = self._domains.get(host, {})
        return [by_vm[vm_uuid] for vm_uuid in sorted(by_vm)]

    def stamps(self, host: str) -> dict[str, object]:
        """Return the domains by VM UUID. They are immutable, so they serve as their own stamps."""
        return dict(self._domains.get(host, {}))

    def read(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return a VM's domain on a host, or None."""
        return self._domains.get(host, {}).get(vm_uuid)

    def write(self, host: str, domain: SimulatedDomain) -> None:
        """Store a domain."""
        self._domains.setdefault(host, {})[domain.config.vm_uuid] = domain

    def remove(self, host: str, vm_uuid: str) -> None:
        """Remove a domain."""
        self._domains.get(host, {}).pop(vm_uuid, None)

    def move(self, source: str, destination: str, vm_uuid: str) -> None:
        """Move a domain to another host."""
        self._domains.setdefault(destination, {})[vm_uuid] = self._domains[source].pop(vm_uuid)

    def write_image(self, image: str, domain: SimulatedDomain) -> None:
        """Store a domain as a suspend image."""
        self._images[image] = domain

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return the domain in a suspend image, or None.

        A "#" and the rest of the name are ignored.
        """
        return self._images.get(image.partition("#")[0])

    def remove_image(self, image: str) -> None:
        """Remove a suspend image, if it exists."""
        self._images.pop(image, None)

    def is_dead(self, host: str) -> bool:
        """Return whether the host is without power."""
        return host in self._dead

    def set_dead(self, host: str, *, dead: bool) -> None:
        """Cut or restore the host's power."""
        if dead:
            self._dead.add(host)
        else:
            self._dead.discard(host)


class DirectoryStore:
    """A `FabricStore` for several processes, with a directory per host and a file per domain."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._lock = os.open(directory / _LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        # Close the lock file when the store is garbage-collected.
        weakref.finalize(self, os.close, self._lock)
        # A cache of decoded files, as every call to a simulated hypervisor reads one.
        self._decoded: dict[tuple[str, str], tuple[bytes, SimulatedDomain]] = {}

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Lock the directory during the block. The kernel releases the lock if this process dies."""
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(self._lock, fcntl.LOCK_UN)

    def hosts(self) -> list[str]:
        """Return the sorted names of all hosts."""
        return sorted(
            entry.name
            for entry in os.scandir(self._directory)
            if entry.is_dir() and not entry.name.startswith(".")
        )

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, sorted by VM UUID."""
        found = (self.read(host, vm_uuid) for vm_uuid in sorted(self.stamps(host)))
        return [domain for domain in found if domain is not None]

    def stamps(self, host: str) -> dict[str, object]:
        """Return each domain file's inode and mtime, by VM UUID. Every write creates a new file."""
        stamps: dict[str, object] = {}
        with contextlib.suppress(FileNotFoundError), os.scandir(self._directory / host) as entries:
            for entry in entries:
                if not entry.name.startswith("."):
                    with contextlib.suppress(FileNotFoundError):
                        status = entry.stat()
                        stamps[entry.name] = (status.st_ino, status.st_mtime_ns)
        return stamps

    def read(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return a VM's domain on a host, or None."""
        try:
            with open(f"{self._directory}/{host}/{vm_uuid}", "rb", buffering=0) as file:
                data = file.read()
        except FileNotFoundError:
            self._decoded.pop((host, vm_uuid), None)
            return None
        cached = self._decoded.get((host, vm_uuid))
        if cached is None or cached[0] != data:
            cached = self._decoded[host, vm_uuid] = data, decode(data, SimulatedDomain)
        return cached[1]

    def write(self, host: str, domain: SimulatedDomain) -> None:
        """Store a domain atomically."""
        # This runs for every change of a guest, so it uses strings, which are several times as fast
        # as Path objects.
        directory, name = f"{self._directory}/{host}", domain.config.vm_uuid
        path, draft, data = f"{directory}/{name}", f"{directory}/.{name}", encode(domain)
        try:
            replace_file(path, draft, data)
        except FileNotFoundError:
            os.makedirs(directory, exist_ok=True)
            replace_file(path, draft, data)
        self._decoded[host, name] = data, domain

    def remove(self, host: str, vm_uuid: str) -> None:
        """Remove a domain."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{self._directory}/{host}/{vm_uuid}")

    def move(self, source: str, destination: str, vm_uuid: str) -> None:
        """Move a domain to another host with one atomic rename."""
        (self._directory / destination).mkdir(exist_ok=True)
        (self._directory / source / vm_uuid).rename(self._directory / destination / vm_uuid)

    def write_image(self, image: str, domain: SimulatedDomain) -> None:
        """Atomically store a domain as a suspend image."""
        target = self._image_path(image)
        target.parent.mkdir(exist_ok=True)
        replace_file(str(target), str(target.with_name(f".{target.name}")), encode(domain))

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return the domain in a suspend image, or None.

        A "#" and the rest of the name are ignored.
        """
        try:
            path = self._image_path(image.partition("#")[0])
            return decode(path.read_bytes(), SimulatedDomain)
        except FileNotFoundError:
            return None

    def remove_image(self, image: str) -> None:
        """Remove a suspend image, if it exists."""
        self._image_path(image).unlink(missing_ok=True)

    def _image_path(self, image: str) -> Path:
        return self._directory / _IMAGES / image.replace("/", "%2F")

    def is_dead(self, host: str) -> bool:
        """Return whether the host is without power."""
        return os.path.exists(f"{self._directory}/{host}/{_DEAD}")

    def set_dead(self, host: str, *, dead: bool) -> None:
        """Cut or restore the host's power."""
        marker = self._directory / host / _DEAD
        marker.parent.mkdir(exist_ok=True)
        if dead:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)
