"""Creates the validation guest, and drives it through its text console.

The console is a byte stream that ends with each migration, suspension and reboot, and whose bytes
can be lost at those moments. Each request and each response is therefore one line with a tag and a
checksum. A request is repeated, over a new connection if necessary, until the response with its tag
arrives. That is safe because every request is idempotent. deploy/lab/guest_commands.c is the other
side of the protocol.
"""

import re
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import Final, Self

from deploy.lab.guest import GuestUnavailable, guest_disk
from pool_master.core.schema.default_records import OWNED_BOOT_VBD, PLAIN_VM
from shared.backup.managed_state import OwningJob
from shared.process.backoff import Backoff
from shared.storage.disk_images import RAW
from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from vmpool.client.api import Fields, api
from vmpool.client.disks import provisional_disk
from vmpool.client.errors import OperationError, ignore_deleted
from vmpool.client.lookup import TEXT_CONSOLE, consoles_of
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.transfers import IMPORT_PATH, upload
from vmpool.client.vm_record import vm_record

MIB: Final = 2**20
MEMORY_BYTES: Final = 64 * MIB
DISK_BYTES: Final = 16 * MIB
SECTOR_BYTES: Final = 512
# The distance between two records, so that each is in its own qcow2 cluster.
RECORD_BYTES: Final = 64 * 1024
# The first offset for records. The guest's program is below it on the boot disk.
RECORDS_OFFSET: Final = MIB
RECORDS_MAX: Final = 64
# The range of an Ethernet frame's payload that the guest can send, in bytes.
PAYLOAD_BYTES_MIN: Final = 46
PAYLOAD_BYTES_MAX: Final = 16_000
# The EtherType of each protocol that the guest can probe.
PROTOCOLS: Final = {"ARP": 0x0806, "IPv4": 0x0800, "IPv6": 0x86DD}

BOOT_TIMEOUT_S: Final = 120.0
RESPONSE_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.2
_RESEND_DELAY_S_MAX: Final = 4.0
# A console that stays silent is opened again. The delay grows, because a slow host may need longer
# than the first one to notice a new connection.
_RECONNECT_DELAY_S_MIN: Final = 10.0
_RECONNECT_DELAY_S_MAX: Final = 40.0
_CLOCK_SAMPLES: Final = 5
_LINE_BYTES_MAX: Final = 4_096
_RESPONSE: Final = re.compile(rb"=((\d{1,10}) (ok|error)([ -)+-<>-~]*))\*(\d{1,5})\r?$")
# The number that the guest reports for a sector that has neither a valid record nor only zeros.
_DAMAGED: Final = 2**32 - 1


class GuestError(OperationError):
    """The guest has not responded, could not execute a request, or has found wrong data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestStatus:
    """The state of the guest, as the guest itself sees it.

    Attributes:
        boot_id: A number that changes with each boot, but not with a migration or a resume.
        uptime_ms: The time for which the guest has run. It stands still while the VM is stopped.
        disks: The size of each disk in bytes, by its VBD's `userdevice`. The boot disk is 0.
        nics: The MAC addresses of the NICs, in lower case.
    """

    boot_id: int
    uptime_ms: int
    cpus: int
    disks: dict[int, int]
    nics: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Records:
    """A series of numbered records on a disk, RECORD_BYTES apart.

    Attributes:
        owner: A number below 2**32 that distinguishes these records from those of other guests.
        first: The number of the first record, at least 1. To overwrite records with different
            ones, use the same `offset` with another `first`.
        offset: The position of the first record in bytes, a multiple of SECTOR_BYTES. The last
            records of a disk begin at its size minus `count` times RECORD_BYTES.
        disk: The `userdevice` of the disk's VBD.
    """

    owner: int
    first: int = 1
    count: int = 8
    offset: int = RECORDS_OFFSET
    disk: int = 0

    def __post_init__(self) -> None:
        assert self.first >= 1
        assert 1 <= self.count <= RECORDS_MAX
        assert self.offset >= RECORDS_OFFSET
        assert self.offset % SECTOR_BYTES == 0


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The number of seconds by which the guest's clock was behind this process's clock."""

    boot_id: int
    lag_s: float


def create_guest(
    client: PoolClient,
    job: OwningJob,
    *,
    name: str,
    sr: str,
    networks: Sequence[str] = (),
    host: str = NULL,
) -> str:
    """Create a halted guest with the default hardware, and return the VM's reference.

    The VM and its boot disk of DISK_BYTES belong to `job`. A crashed guest is not restarted.

    Args:
        sr: The SR for the boot disk.
        networks: The networks in which the guest gets a VIF.
        host: The VM's preferred host.

    Raises:
        OperationError: This installation has no disk image of the guest, and cannot build one.
        ApiError: The pool has refused a step, or the upload has failed.
    """
    try:
        image = guest_disk()
    except GuestUnavailable as error:
        raise OperationError(f"the validation guest cannot be built: {error}") from error
    platform = {HARDWARE_VERSION: client.call("VM.get_latest_hardware_version")}
    base = PLAIN_VM | {"affinity": host, "platform": platform}
    record = vm_record(name=name, memory=MEMORY_BYTES, boot_order="c", base=base)
    vifs = [vif_record(NULL, network, device) for device, network in enumerate(networks)]
    with (
        provisional_disk(client, name, DISK_BYTES, sr=sr, job=job) as vdi,
        image.open("rb") as file,
    ):
        size = image.stat().st_size
        upload(client, IMPORT_PATH, file, lambda *_: None, size=size, vdi=vdi, format=RAW)
        vbd = OWNED_BOOT_VBD | {"VM": NULL, "VDI": vdi, "userdevice": "0"}
        return api(client).VM.import_record(record, [vbd], vifs, {}, "", "validation", job.id)


def vif_record(vm: str, network: str, device: int) -> Fields:
    """Return the `VIF.create` record for a guest's NIC.

    The VIF is unlocked, because a network's default locking mode may be "disabled". The host's frame
    filter still applies to it.
    """
    return {"VM": vm, "network": network, "device": str(device), "locking_mode": "unlocked"}


class GuestConsole:
    """The connection to one guest, which is opened on demand and survives migrations and reboots.

    Every method raises GuestError if the guest does not respond in time or cannot do what was
    requested. An error of the connection to the leader is not caught. An instance serves one thread
    at a time, and a VM needs only one, because a serial console has only one reader.

    Args:
        connect: Opens the console. It raises OperationError if that is not possible at present.
    """

    def __init__(
        self, connect: Callable[[], socket.socket], *, timeout_s: float = RESPONSE_TIMEOUT_S
    ) -> None:
        self._connect, self._timeout_s = connect, timeout_s
        self._socket: socket.socket | None = None
        self._reconnect_at = 0.0
        self._silence = Backoff(initial_s=_RECONNECT_DELAY_S_MIN, max_s=_RECONNECT_DELAY_S_MAX)
        self._unread = b""
        # Random, so that a late response to an earlier instance is not mistaken for a new one.
        self._tag = secrets.randbelow(2**30)

    @classmethod
    def of(cls, client: PoolClient, vm: str) -> Self:
        """Return the console of a VM that `create_guest` has created, or of a copy of that VM."""
        return cls(partial(_open_console, client, vm))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._socket is not None:
            self._socket.close()
        self._socket, self._unread = None, b""

    def wait_for_boot(self, *, after: int | None = None) -> GuestStatus:
        """Wait until the guest responds with a boot ID other than `after`, and return its status."""
        return self.wait_until(lambda status: status.boot_id != after, "rebooted", BOOT_TIMEOUT_S)

    def wait_until(
        self, condition: Callable[[GuestStatus], bool], change: str, timeout_s: float = 0.0
    ) -> GuestStatus:
        """Poll the guest until its status meets `condition`, and return that status.

        Args:
            change: Completes the error message "the guest has not ...", such as "found the disk".
            timeout_s: The limit for the wait, or 0 for the limit of an ordinary request.
        """
        timeout_s = timeout_s or self._timeout_s
        deadline = time.monotonic() + timeout_s
        while not condition(status := self._status(timeout_s)):
            if time.monotonic() > deadline:
                raise GuestError(f"the guest has not {change} within {timeout_s:.0f} s")
            time.sleep(POLL_INTERVAL_S)
        return status

    def status(self) -> GuestStatus:
        """Return the guest's current status."""
        return self._status(self._timeout_s)

    def write_records(self, records: Records) -> None:
        """Write the records, and flush the disk."""
        self._request("write", *_position(records), records.first)

    def verify_records(self, records: Records) -> None:
        """Read the records from the disk, and raise GuestError at the first one that differs."""
        found = self._request("read", *_position(records))
        for index, number in zip(range(records.count), map(int, found), strict=True):
            if number != records.first + index:
                content = {0: "only zeros", _DAMAGED: "other data"}.get(number, f"record {number}")
                raise GuestError(
                    f"the guest's disk has {content} instead of record {records.first + index} at "
                    f"offset {records.offset + index * RECORD_BYTES}"
                )

    def read_clock(self) -> ClockReading:
        """Compare the guest's clock with this process's, for a later call of `pause_since`."""
        readings = []
        for _ in range(_CLOCK_SAMPLES):
            boot_id, uptime_ms = map(int, self._request("clock", resend_delay_s=0.5))
            readings.append(ClockReading(boot_id, time.monotonic() - uptime_ms / 1_000))
        # The fastest response includes the least delay of the console.
        return min(readings, key=lambda reading: reading.lag_s)

    def pause_since(self, earlier: ClockReading) -> float:
        """Return the total number of seconds for which the guest has been stopped since `earlier`.

        QEMU stops the guest's clock while the VM is stopped, so the result is the time that this
        clock has lost. It does not depend on the hosts' wall clocks. Its error is the variation of
        the console's latency, normally a few milliseconds. Throttled CPUs do not count as stopped.

        Raises:
            GuestError: The guest has rebooted meanwhile.
        """
        now = self.read_clock()
        if now.boot_id != earlier.boot_id:
            raise GuestError("the guest has rebooted")
        return max(0.0, now.lag_s - earlier.lag_s)

    def ping(self, source: str, destination: str, payload_bytes: int) -> bool:
        """Return whether a frame reaches another validation guest and returns intact.

        The guest sends up to ten frames in about one second, until one returns.

        Args:
            source: The MAC address of one of this guest's NICs.
            destination: The MAC address of the other guest's NIC.
            payload_bytes: The size without the Ethernet header, which is what an MTU limits.
        """
        halves = [*_mac_halves(source), *_mac_halves(destination)]
        return self._request("ping", *halves, payload_bytes) == ["1"]

    def probe(self, source: str, destination: str, protocol: str) -> bool:
        """Return whether a small frame of one of the PROTOCOLS returns, like `ping`."""
        halves = [*_mac_halves(source), *_mac_halves(destination)]
        return self._request("probe", *halves, PROTOCOLS[protocol]) == ["1"]

    def _status(self, timeout_s: float) -> GuestStatus:
        words = self._request("status", resend_delay_s=0.5, timeout_s=timeout_s)
        devices = [word.split(":") for word in words[3:]]
        return GuestStatus(
            boot_id=int(words[0]),
            uptime_ms=int(words[1]),
            cpus=int(words[2]),
            disks={int(a): int(b) * SECTOR_BYTES for kind, a, b in devices if kind == "disk"},
            nics=tuple(
                (int(a) << 24 | int(b)).to_bytes(6).hex(":")
                for kind, a, b in devices
                if kind == "nic"
            ),
        )

    def _request(
        self, verb: str, *numbers: int, resend_delay_s: float = 3.0, timeout_s: float = 0.0
    ) -> list[str]:
        """Send a request until the guest responds, and return the words of the response."""
        self._tag += 1
        body = " ".join(map(str, (self._tag, verb, *numbers))).encode()
        timeout_s = timeout_s or self._timeout_s
        deadline, cause = time.monotonic() + timeout_s, ""
        backoff = Backoff(initial_s=resend_delay_s, max_s=_RESEND_DELAY_S_MAX)
        while (now := time.monotonic()) < deadline:
            try:
                connection = self._connection()
                connection.sendall(b"@%s*%d\n" % (body, _checksum(body)))
                response = self._receive(connection, min(deadline, now + backoff.next_delay_s()))
            except (OSError, OperationError) as error:
                self.close()
                cause = f" ({error})"
                time.sleep(POLL_INTERVAL_S)
                continue
            if response is None:
                cause = ""
                if time.monotonic() > self._reconnect_at:
                    self._silence.increase()
                    self.close()
            elif response[3] == b"ok":
                return response[4].decode().split()
            else:
                raise GuestError(f"the guest reports:{response[4].decode()}")
        raise GuestError(
            f"the guest has not responded on its text console within {timeout_s:.0f} s{cause}"
        )

    def _connection(self) -> socket.socket:
        if self._socket is None:
            self._socket = self._connect()
            self._reconnect_at = time.monotonic() + self._silence.delay_s
        self._socket.settimeout(_RESEND_DELAY_S_MAX)
        return self._socket

    def _receive(self, connection: socket.socket, deadline: float) -> re.Match[bytes] | None:
        """Return the response to the current request, or None if there is none by `deadline`."""
        while (remaining_s := deadline - time.monotonic()) > 0:
            connection.settimeout(remaining_s)
            try:
                data = connection.recv(_LINE_BYTES_MAX)
            except TimeoutError:
                break
            if not data:
                raise ConnectionResetError("the console was closed")
            *lines, rest = (self._unread + data).split(b"\n")
            self._unread = rest[-_LINE_BYTES_MAX:]
            for found in filter(None, map(_RESPONSE.search, lines)):
                if int(found[2]) == self._tag and int(found[5]) == _checksum(found[1]):
                    self._silence.reset()
                    self._reconnect_at = time.monotonic() + self._silence.delay_s
                    return found
        return None


def _open_console(client: PoolClient, vm: str) -> socket.socket:
    # A console's record disappears when its domain ends.
    with ignore_deleted():
        if location := consoles_of(client, vm).get(TEXT_CONSOLE):
            return client.open_console_socket(location)
    state = client.call("VM.get_power_state", vm)
    raise OperationError(f"the VM is {state.lower()}, and has no text console")


def _position(records: Records) -> tuple[int, ...]:
    return records.disk, records.offset // SECTOR_BYTES, records.count, records.owner


def _mac_halves(mac: str) -> tuple[int, int]:
    """Return the first and the last three bytes of a MAC address, as numbers."""
    return divmod(int(mac.replace(":", ""), 16), 2**24)


def _checksum(body: bytes) -> int:
    return reduce(lambda total, byte: (31 * total + byte) % 2**16, body, 0)
