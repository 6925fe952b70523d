"""The frame filter with real libvirt and QEMU: hot-plug, moves, migration and exemptions.

The test writes frames to QEMU's tap device, exactly as QEMU does for its guest.
"""

import ctypes
import fcntl
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import LabHost
from shared.process.descriptors import pidfd_open
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.sdk.devices import vif
from tests.support.lab import frames as f
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = NEEDS_REAL_GUESTS

_PIDFD_GETFD: Final = 438
_TUNGETVNETHDRSZ: Final = 0x800454D7


class GuestPort:
    """The only tap device of a host."""

    def __init__(self, host: LabHost) -> None:
        self.netns = Path("/run/netns") / host.netns
        found = until(self._find, what="QEMU has a tap device")
        assert found is not None
        self.name, self._descriptor = found

    def _find(self) -> tuple[str, int] | None:
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_qemu = (process / "comm").read_text().startswith("qemu")
                if not (is_qemu and (process / "ns/net").samefile(self.netns)):
                    continue
                for info in (process / "fdinfo").iterdir():
                    if name := info.read_text().partition("iff:")[2].strip():
                        handle = pidfd_open(int(process.name))
                        copy = ctypes.CDLL(None).syscall(_PIDFD_GETFD, handle, int(info.name), 0)
                        os.close(handle)
                        return name, copy
        return None

    def send(self, frame: bytes) -> None:
        (size,) = struct.unpack("i", fcntl.ioctl(self._descriptor, _TUNGETVNETHDRSZ, bytes(4)))
        os.write(self._descriptor, bytes(size) + frame)

    def may_claim(self, address: str, bridge: str = "xenbr0") -> bool:
        with f.wire_in(self.netns, bridge) as wire:
            return bool(
                f.forwarded_frames({"claim": f.frame(f.ARP, f.arp(address))}, self.send, wire)
            )

    def close(self) -> None:
        os.close(self._descriptor)

    @contextmanager
    def answering(self, *addresses: str) -> Iterator[None]:
        """Answer ARP requests for these addresses while the block runs."""
        stop = threading.Event()

        def answer(wire: socket.socket) -> None:
            wire.settimeout(0.1)
            while not stop.is_set():
                with suppress(TimeoutError):
                    request = wire.recv(2048)
                    target = socket.inet_ntoa(request[38:42].ljust(4))
                    if request[12:22].hex() == "08060001080006040001" and target in addresses:
                        reply = f.arp(target, operation=2)
                        self.send(f.frame(f.ARP, reply, to=request[6:12].hex(":")))

        with f.wire_in(self.netns, self.name) as wire:
            thread = threading.Thread(target=answer, args=(wire,))
            thread.start()
            try:
                yield
            finally:
                stop.set()
                thread.join()


@contextmanager
def port_on(host: LabHost) -> Iterator[GuestPort]:
    port = GuestPort(host)
    try:
        yield port
    finally:
        port.close()


@pytest.fixture(scope="module")
def addresses(stage: LabPool) -> list[str]:
    """The addresses of the two hosts on xenbr0."""
    found = ["198.51.100.1", "198.51.100.2"]
    for host, address in zip(stage.lab.hosts, found, strict=True):
        command = ["ip", "-netns", host.netns, "address", "add", f"{address}/24", "dev", "xenbr0"]
        subprocess.run(command, check=True)
    return found


@pytest.mark.nightly
def test_the_filter_follows_a_vif_until_an_operator_exempts_it(
    stage: LabPool, addresses: list[str]
) -> None:
    api, guest, (first, second) = stage.api, stage.guest("hostile"), stage.lab.hosts
    (network,) = api.network.get_all_records_where('field "bridge" = "xenbr0"')
    private = api.network.create(
        {"name_label": "private", "bridge": "private0", "other_config": {}}
    )
    api.VM.start_on(guest.vm, stage.hosts[first.name], False, False)
    guest.wait_for_output("tick 2 ")
    nic = api.VIF.create(vif("0", network, guest.vm))
    api.VIF.plug(nic)
    with port_on(first) as port:
        assert not port.may_claim(addresses[0])
        api.VIF.move(nic, private)
        until(lambda: port.may_claim(addresses[0], "private0"), what="the address is free there")
        api.VIF.move(nic, network)
        assert not port.may_claim(addresses[0])
    api.VM.pool_migrate(guest.vm, stage.hosts[second.name], {})
    with port_on(second) as port:
        assert not port.may_claim(addresses[1])
        api.VIF.set_frame_filter_exempt(nic, True)
        until(lambda: port.may_claim(addresses[1]), what="the VIF is exempt")
        api.VIF.set_frame_filter_exempt(nic, False)
        until(lambda: not port.may_claim(addresses[1]), what="the VIF is filtered again")
    api.VM.hard_shutdown(guest.vm)


@pytest.mark.nightly
@pytest.mark.usefixtures("addresses")
def test_a_guest_is_exempted_only_if_it_answers_for_a_server_that_is_not_protected_yet(
    stage: LabPool,
) -> None:
    api, guest, (first, second) = stage.api, stage.guest("server"), stage.lab.hosts
    (network,) = api.network.get_all_records_where('field "bridge" = "xenbr0"')
    nic = api.VIF.create(vif("0", network, guest.vm))
    api.VM.start_on(guest.vm, stage.hosts[first.name], False, False)
    guest.wait_for_output("tick 2 ")
    elsewhere, in_guest = "198.51.100.8", "198.51.100.9"

    def use(address: str) -> bool:
        # Repeated while waiting, because the host's next inventory resets its address.
        api.host.set_address(stage.hosts[second.name], address)
        return True

    with port_on(first) as port:
        until(
            lambda: use(elsewhere) and not port.may_claim(elsewhere),
            what="the address is protected",
        )
        assert not api.VIF.get_frame_filter_allowed(nic)
        with port.answering(in_guest):
            allowed = api.VIF.get_frame_filter_allowed
            until(lambda: use(in_guest) and allowed(nic), what="the guest is recognized")
        assert port.may_claim(in_guest)
        assert not port.may_claim("198.51.100.1")
        api.VIF.set_frame_filter_allowed(nic, [])
        until(
            lambda: use(in_guest) and not port.may_claim(in_guest),
            what="the address is filtered again",
        )
    names = [alert["name"] for alert in api.message.get_all_records().values()]
    assert names.count("VM_EXEMPTED_FROM_FRAME_FILTER") == 1
    api.host.set_address(stage.hosts[second.name], second.address)
    api.VM.hard_shutdown(guest.vm)
