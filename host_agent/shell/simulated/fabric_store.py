"""Stores the domains of a simulated cluster: in memory, or in a folder that several processes share.

Rules: domains are stored by host; `move` is atomic, so that a guest is on exactly one host at every moment, even if a
process is killed. Nothing is flushed to the disk: the folder represents the hosts' memory, which a power cut erases.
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
    """A domain of a simulated host. Times are of the fabric's clock; 0 means never.

    `moves_to` and `moves_at` are an outgoing migration, and `moves_disks` the disks that change with it, as they are there;
    `comes_from` marks an incoming copy, which has never run.
    `is_undecided`: the hand-over was interrupted, and the domain is paused until the agent decides.
    `has_run`: its VCPUs have run since it was created; otherwise it has written nothing.
    `changes` counts its changes, `last_change` is the last one; `presses` counts those of its power button.
    `is_frozen`: its host has self-fenced, and the guest executes nothing, whatever its `state`.
    """

    config: DomainConfig
    state: DomainState
    domid: int
    changes: int = 0
    last_change: DomainChange = DomainChange.STARTED
    powers_off_at: float = 0.0
    moves_to: str = ""
    moves_at: float = 0.0
    moves_disks: tuple[DiskConfig, ...] = ()
    comes_from: str = ""
    is_undecided: bool = False
    has_run: bool = False
    presses: int = 0
    is_frozen: bool = False


class FabricStore(Protocol):
    """The domains of all hosts of one fabric."""

    def lock(self) -> AbstractContextManager[None]:
        """Lock out other processes while the block runs."""
        ...

    def hosts(self) -> list[str]:
        """Return the names of all hosts that ever had a domain or lost their power."""
        ...

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, by VM."""
        ...

    def stamps(self, host: str) -> dict[str, object]:
        """Return a value per VM that changes whenever the domain does; cheaper than reading the domains."""
        ...

    def read(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return one domain."""
        ...

    def write(self, host: str, domain: SimulatedDomain) -> None:
        """Store a domain, replacing the previous state."""
        ...

    def remove(self, host: str, vm_uuid: str) -> None:
        """Remove a domain, if it exists."""
        ...

    def move(self, source: str, destination: str, vm_uuid: str) -> None:
        """Move a domain atomically to another host, replacing what is there."""
        ...

    def write_image(self, image: str, domain: SimulatedDomain) -> None:
        """Store a suspended domain for all hosts."""
        ...

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return a suspended domain; what follows a "#" in the image's name tells copies apart."""
        ...

    def remove_image(self, image: str) -> None:
        """Remove an image, if it exists."""
        ...

    def is_dead(self, host: str) -> bool:
        """Return whether the host is without power."""
        ...

    def set_dead(self, host: str, *, dead: bool) -> None:
        """Cut or restore the host's power."""
        ...


class MemoryStore:
    """A store within one process."""

    def __init__(self) -> None:
        self._domains: dict[str, dict[str, SimulatedDomain]] = {}
        self._dead: set[str] = set()
        self._images: dict[str, SimulatedDomain] = {}

    def lock(self) -> AbstractContextManager[None]:
        """Return a null context: there is one event loop, and no await between reading and writing."""
        return contextlib.nullcontext()

    def hosts(self) -> list[str]:
        """Return all hosts, by name."""
        return sorted(self._domains.keys() | self._dead)

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, by VM."""
        of_host = self._domains.get(host, {})
        return [of_host[vm_uuid] for vm_uuid in sorted(of_host)]

    def stamps(self, host: str) -> dict[str, object]:
        """Return the domains themselves, which are immutable."""
        return dict(self._domains.get(host, {}))

    def read(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return one domain."""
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
        """Store an image."""
        self._images[image] = domain

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return an image."""
        return self._images.get(image.partition("#")[0])

    def remove_image(self, image: str) -> None:
        """Remove an image."""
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


class FolderStore:
    """A store for several processes: a folder per host, a file per domain."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._lock = os.open(folder / _LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        # Closed with the store.
        weakref.finalize(self, os.close, self._lock)
        # A cache of decoded files, as every call to a simulated hypervisor reads one.
        self._decoded: dict[tuple[str, str], tuple[bytes, SimulatedDomain]] = {}

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Lock the folder; the kernel releases the lock if this process dies."""
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(self._lock, fcntl.LOCK_UN)

    def hosts(self) -> list[str]:
        """Return all hosts, by name."""
        return sorted(
            entry.name
            for entry in os.scandir(self._folder)
            if entry.is_dir() and not entry.name.startswith(".")
        )

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, by VM."""
        found = (self.read(host, vm_uuid) for vm_uuid in sorted(self.stamps(host)))
        return [domain for domain in found if domain is not None]

    def stamps(self, host: str) -> dict[str, object]:
        """Return each file's inode and time, as every write creates a new file."""
        stamps: dict[str, object] = {}
        with contextlib.suppress(FileNotFoundError), os.scandir(self._folder / host) as entries:
            for entry in entries:
                if not entry.name.startswith("."):
                    with contextlib.suppress(FileNotFoundError):
                        status = entry.stat()
                        stamps[entry.name] = (status.st_ino, status.st_mtime_ns)
        return stamps

    def read(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return one domain."""
        try:
            with open(f"{self._folder}/{host}/{vm_uuid}", "rb", buffering=0) as file:
                data = file.read()
        except FileNotFoundError:
            self._decoded.pop((host, vm_uuid), None)
            return None
        known = self._decoded.get((host, vm_uuid))
        if known is None or known[0] != data:
            known = self._decoded[host, vm_uuid] = data, decode(data, SimulatedDomain)
        return known[1]

    def write(self, host: str, domain: SimulatedDomain) -> None:
        """Store a domain atomically."""
        # Called for every change of a simulated guest: strings are several times as fast as Path objects.
        folder, name = f"{self._folder}/{host}", domain.config.vm_uuid
        path, draft, data = f"{folder}/{name}", f"{folder}/.{name}", encode(domain)
        try:
            replace_file(path, draft, data)
        except FileNotFoundError:
            os.makedirs(folder, exist_ok=True)
            replace_file(path, draft, data)
        self._decoded[host, name] = data, domain

    def remove(self, host: str, vm_uuid: str) -> None:
        """Remove a domain."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{self._folder}/{host}/{vm_uuid}")

    def move(self, source: str, destination: str, vm_uuid: str) -> None:
        """Move a domain to another host by one rename."""
        (self._folder / destination).mkdir(exist_ok=True)
        (self._folder / source / vm_uuid).rename(self._folder / destination / vm_uuid)

    def write_image(self, image: str, domain: SimulatedDomain) -> None:
        """Store an image atomically."""
        target = self._image(image)
        target.parent.mkdir(exist_ok=True)
        replace_file(str(target), str(target.with_name(f".{target.name}")), encode(domain))

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return an image."""
        try:
            written = self._image(image.partition("#")[0])
            return decode(written.read_bytes(), SimulatedDomain)
        except FileNotFoundError:
            return None

    def remove_image(self, image: str) -> None:
        """Remove an image."""
        self._image(image).unlink(missing_ok=True)

    def _image(self, image: str) -> Path:
        return self._folder / _IMAGES / image.replace("/", "%2F")

    def is_dead(self, host: str) -> bool:
        """Return whether the host is without power."""
        return os.path.exists(f"{self._folder}/{host}/{_DEAD}")

    def set_dead(self, host: str, *, dead: bool) -> None:
        """Cut or restore the host's power."""
        marker = self._folder / host / _DEAD
        marker.parent.mkdir(exist_ok=True)
        if dead:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)
