"""The validation guest boots from its disk in QEMU, and does what its driver requests."""

import json
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.guest import build_disk, guest_disk
from tests.support.pool import until
from vmpool.validation.guest import (
    DISK_BYTES,
    PAYLOAD_BYTES_MAX,
    PAYLOAD_BYTES_MIN,
    PROTOCOLS,
    RECORD_BYTES,
    GuestConsole,
    GuestError,
    Records,
)

pytestmark = pytest.mark.skipif(
    not (shutil.which("qemu-system-x86_64") and shutil.which("cc")), reason="needs QEMU and cc"
)
MAC: Final = "02:00:00:00:00:0a"
PEER_MAC: Final = "fe:00:00:ff:00:0b"
TIMEOUT_S: Final = 60.0


@dataclass
class Machine:
    """A QEMU process with the guest."""

    process: subprocess.Popen[str]
    console: GuestConsole
    serial: socket.socket
    disk: Path

    def qmp(self, command: str, arguments: dict[str, Any] | None = None) -> None:
        assert self.process.stdin
        assert self.process.stdout
        request = {"execute": command, "arguments": arguments or {}}
        print(json.dumps(request), file=self.process.stdin, flush=True)
        replies = map(json.loads, iter(self.process.stdout.readline, ""))
        assert "return" in next(x for x in replies if "return" in x or "error" in x)


@contextmanager
def running(disk: Path, mac: str, cable: socket.socket) -> Iterator[Machine]:
    with disk.open("wb") as file:
        file.write(guest_disk().read_bytes())
        file.truncate(DISK_BYTES)
    ours, theirs = socket.socketpair()
    argv = [
        *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "64", "-qmp", "stdio"),
        *("-smp", "1,maxcpus=2,cores=2"),
        *("-chardev", f"socket,id=serial,fd={theirs.fileno()}", "-serial", "chardev:serial"),
        *("-drive", f"if=none,id=boot,format=raw,file={disk}"),
        *("-device", "virtio-blk-pci,drive=boot,serial=vmpool-disk-0,addr=9,bootindex=1"),
        *("-netdev", f"socket,id=cable,fd={cable.fileno()}"),
        *("-device", f"virtio-net-pci,netdev=cable,id=nic,mac={mac},romfile="),
    ]
    pipe, inherited = subprocess.PIPE, (theirs.fileno(), cable.fileno())
    with (
        ours,
        theirs,
        subprocess.Popen(argv, stdin=pipe, stdout=pipe, text=True, pass_fds=inherited) as process,
        GuestConsole(ours.dup) as console,
    ):
        try:
            machine = Machine(process, console, ours, disk)
            machine.qmp("qmp_capabilities")
            console.wait_for_boot()
            yield machine
        finally:
            process.kill()


@pytest.fixture
def cable() -> Iterator[tuple[socket.socket, socket.socket]]:
    """The two ends of a cable. QEMU prefixes each frame with its length."""
    first, second = socket.socketpair()
    with closing(first), closing(second):
        yield first, second


@pytest.fixture
def guest(tmp_path: Path, cable: tuple[socket.socket, socket.socket]) -> Iterator[Machine]:
    with running(tmp_path / "disk", MAC, cable[0]) as machine:
        yield machine


def test_the_disk_is_the_same_in_every_build(tmp_path: Path) -> None:
    assert build_disk(tmp_path).read_bytes() == guest_disk().read_bytes()


def test_records_survive_a_reboot_and_every_difference_is_found(guest: Machine) -> None:
    console, records = guest.console, Records(owner=7)
    boot_id = console.status().boot_id
    console.write_records(records)
    guest.qmp("system_reset")
    console.wait_for_boot(after=boot_id)
    console.verify_records(records)
    for wrong, message in (
        (replace(records, owner=8), "other data instead of record 1"),
        (replace(records, first=2), "record 1 instead of record 2"),
        (replace(records, count=9), "only zeros instead of record 9"),
        (replace(records, disk=1), "the disk is missing"),
    ):
        with pytest.raises(GuestError, match=message):
            console.verify_records(wrong)

    last = Records(owner=7, count=1, offset=2 * DISK_BYTES - RECORD_BYTES)
    with pytest.raises(GuestError, match="do not fit"):
        console.write_records(last)
    guest.qmp("block_resize", {"device": "boot", "size": 2 * DISK_BYTES})
    assert console.status().disks == {0: 2 * DISK_BYTES}
    console.write_records(last)
    console.verify_records(last)
    guest.qmp("system_powerdown")
    assert guest.process.wait(TIMEOUT_S) == 0


def test_a_plugged_disk_is_known_by_its_number_whatever_its_slot(guest: Machine) -> None:
    console = guest.console
    guest.qmp("blockdev-add", {"driver": "null-co", "node-name": "new", "read-only": True})
    disk = {"driver": "virtio-blk-pci", "drive": "new", "serial": "vmpool-disk-12", "addr": "8"}
    guest.qmp("device_add", {**disk, "id": "disk"})
    status = console.wait_until(lambda status: len(status.disks) == 2, "found the disk")
    assert (status.disks, status.nics, status.cpus) == ({0: DISK_BYTES, 12: 2**30}, (MAC,), 1)
    with pytest.raises(GuestError, match="a write to the disk has failed"):
        console.write_records(Records(owner=1, disk=12))
    console.write_records(Records(owner=1))
    for device in ("disk", "nic"):
        guest.qmp("device_del", {"id": device})
    console.wait_until(lambda status: [*status.disks, *status.nics] == [0], "released the devices")


def test_a_plugged_cpu_is_counted(guest: Machine) -> None:
    cpu = {"driver": "qemu64-x86_64-cpu", "socket-id": 0, "core-id": 1, "thread-id": 0}
    guest.qmp("device_add", cpu)
    assert guest.console.status().cpus == 2


def test_a_pause_is_measured_and_a_damaged_request_is_ignored(guest: Machine) -> None:
    before = guest.console.read_clock()
    guest.qmp("stop")
    stopped_at = time.monotonic()
    until(lambda: time.monotonic() > stopped_at + 0.6, what="the pause is long enough")
    guest.qmp("cont")
    content = guest.disk.read_bytes()
    guest.serial.sendall(
        b"@1 write 0 2048 1 1 1*1\n@2 write 0 2048 1 1 1\n@" + 300 * b"9" + b"@3 sta"
    )
    assert guest.console.pause_since(before) > 0.3
    assert guest.disk.read_bytes() == content


def test_frames_of_every_size_and_protocol_return_only_from_their_addressee(
    guest: Machine, cable: tuple[socket.socket, socket.socket], tmp_path: Path
) -> None:
    with running(tmp_path / "peer", PEER_MAC, cable[1]):
        for size in (PAYLOAD_BYTES_MIN, 1_500, 9_000, PAYLOAD_BYTES_MAX):
            until(partial(guest.console.ping, MAC, PEER_MAC, size), what=f"{size} bytes return")
        assert not guest.console.ping(MAC, "02:00:00:00:00:0c", 100)
        for protocol in PROTOCOLS:
            until(partial(guest.console.probe, MAC, PEER_MAC, protocol), what=f"{protocol} returns")
        assert not guest.console.probe(MAC, "02:00:00:00:00:0c", "ARP")


def test_probes_are_well_formed_and_claim_no_address_of_the_network(
    guest: Machine, cable: tuple[socket.socket, socket.socket]
) -> None:
    def capture(protocol: str, destination: str, count: int) -> bytes:
        assert not guest.console.probe(MAC, PEER_MAC, protocol)
        sent = cable[1].recv(65_536)
        frame = sent[: 4 + int.from_bytes(sent[:4])]
        assert sent == count * frame
        assert frame[4:16].hex(":") == f"{destination}:{MAC}"
        assert int.from_bytes(frame[16:18]) == PROTOCOLS[protocol]
        return frame[18:]

    arp = capture("ARP", "ff:ff:ff:ff:ff:ff", 4)
    assert arp[:18].hex(":") == f"00:01:08:00:06:04:00:01:{MAC}:00:00:00:00"
    ipv4 = capture("IPv4", PEER_MAC, 10)
    assert ip_address(ipv4[12:16]).is_unspecified
    ipv6 = capture("IPv6", "33:33:00:00:00:01", 10)
    assert ip_address(ipv6[8:24]) == ip_address("fe80::ff:fe00:a")
    # Data with a correct Internet checksum is a multiple of 0xFFFF.
    assert int.from_bytes(ipv4[:20]) % 0xFFFF == 0
    assert (int.from_bytes(ipv6[8:]) + len(ipv6[40:]) + socket.IPPROTO_UDP) % 0xFFFF == 0


def test_the_guest_sends_only_a_few_unicast_frames_and_only_on_request(
    guest: Machine, cable: tuple[socket.socket, socket.socket]
) -> None:
    header = bytes.fromhex(f"{MAC}{PEER_MAC}".replace(":", ""))
    # More foreign frames than the guest has buffers.
    cable[1].sendall(100 * ((60).to_bytes(4) + header + b"\x08\x06" + bytes(46)))
    with pytest.raises(GuestError, match="invalid"):
        guest.console.ping(MAC, "ff:ff:ff:ff:ff:ff", 100)
    assert not guest.console.ping(MAC, PEER_MAC, 100)
    sent = cable[1].recv(65_536)
    assert sent == 10 * sent[: 4 + 14 + 100]
    assert sent[4:18] == header[6:] + header[:6] + b"\x88\xb5"

    payload = bytes(4) + bytes(range(38))
    cable[1].sendall((60).to_bytes(4) + header + b"\x88\xb5vmp?" + payload)
    assert cable[1].recv(65_536) == (60).to_bytes(4) + sent[4:18] + b"vmp!" + payload


def test_a_console_that_closes_and_then_stays_silent_is_given_up() -> None:
    with ExitStack() as stack:
        pairs = [[stack.enter_context(end) for end in socket.socketpair()] for _ in range(2)]
        pairs[0][1].close()
        console = stack.enter_context(GuestConsole(lambda: pairs.pop(0)[0], timeout_s=1.0))
        with pytest.raises(GuestError, match=r"has not responded .* within 1 s"):
            console.status()
        assert not pairs
