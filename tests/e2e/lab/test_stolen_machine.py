"""Attacks on another real host's libvirt with one machine's stolen certificate and key.

Services that listen only on the other host's own addresses are tried from the stolen machine.
"""

import asyncio
import errno
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import libvirt
import pytest
import XenAPI

from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.hosts import Lab, LabHost
from deploy.lab.processes import command_of, signal_all
from host_agent.core.domains.topology_features import QemuHost
from host_agent.core.incoming_migration.calls import REFUSAL
from host_agent.shell.incoming_migration.firewall import MigrationPorts
from host_agent.shell.incoming_migration.proxy import MigrationProxy
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.image_chains import backing_indexes
from host_agent.shell.libvirt.migration import migrate
from host_agent.shell.libvirt.settings import LibvirtSettings, MigrationTarget
from shared.protocol.messages import IncomingVmPermit
from shared.tls.contexts import TlsSettings
from tests.contract.storage.unsafe_images import ATTACKS
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.guests import LabPool
from vmpool.machine.config.certificate_authority import Authority, new_key, public_key_of

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]
SHADOW: Final = """<domain type='qemu'><name>mine</name><memory unit='MiB'>32</memory><os><type>hvm</type></os>
<devices><disk type='file'><source file='/etc/shadow'/><target dev='vda'/></disk></devices></domain>"""


@dataclass
class Door:
    """The proxy of one host, and what the leader would say."""

    address: str
    folder: Path
    authority: Authority
    port: int = 0
    expected: dict[str, IncomingVmPermit] = field(default_factory=dict)
    unsaved_vtpms: set[str] = field(default_factory=set)

    def keys_of(self, name: str, address: str) -> Path:
        """Make a machine's certificate and key, where libvirt looks for them."""
        folder, key = self.folder / name, new_key()
        folder.mkdir(exist_ok=True)
        signed = self.authority.sign((name, address), public_key_of(key))
        for file, content in (
            ("cacert.pem", self.authority.certificate),
            ("clientcert.pem", signed),
            ("clientkey.pem", key.decode()),
        ):
            (folder / file).write_text(content)
        return folder

    def uri(self, keys: Path) -> str:
        return f"qemu+tls://{self.address}:{self.port}/system?pkipath={keys}"


@contextmanager
def door_of(lab: Lab, host: LabHost, folder: Path) -> Iterator[Door]:
    """Run a host's proxy for the block, at an address of this machine."""
    address = lab.network.gateway
    door = Door(address, folder, Authority.create("lab"))
    own = door.keys_of(host.name, address)
    tls = TlsSettings(
        certificate=str(own / "clientcert.pem"),
        key=str(own / "clientkey.pem"),
        authority=str(own / "cacert.pem"),
    )

    async def expected(vm_uuid: str) -> tuple[IncomingVmPermit, ...]:
        found = door.expected.get(vm_uuid)
        return (found,) if found else ()

    async def query_qemu() -> QemuHost:
        hypervisor = LibvirtHypervisor(LibvirtSettings(uri=host.migrate_uri))
        try:
            return await hypervisor.query_qemu()
        finally:
            await hypervisor.close()

    libvirt_socket = str(host.directory / "run/libvirt/libvirt-sock")
    proxy = MigrationProxy(
        tls=tls,
        guests_ca_file=own / "cacert.pem",
        query_arrivals=expected,
        query_qemu=query_qemu,
        has_vtpm_state=lambda uuid: uuid in door.unsaved_vtpms,
        socket=libvirt_socket,
        ports=MigrationPorts(lab.argv_in(host, ["/usr/sbin/nft"])),
        console_log_path=lambda uuid: str(folder / f"consoles/vmpool-{uuid}.log"),
    )
    loop, is_ready = asyncio.new_event_loop(), threading.Event()
    is_over = asyncio.Event()

    async def serve() -> None:
        async with proxy.serving(address, 0) as door.port:
            is_ready.set()
            await is_over.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    assert is_ready.wait(60)
    try:
        yield door
    finally:
        loop.call_soon_threadsafe(is_over.set)
        thread.join()
        loop.close()


def refused(call: Callable[..., Any], *arguments: Any) -> str:
    """Make a call that must fail, and return why it did."""
    # `pytest.raises` would keep the callers' connections open until the lab is gone, and pytest
    # would then never exit.
    try:
        call(*arguments)
    except libvirt.libvirtError as error:
        return str(error)
    pytest.fail("it was not refused")


def test_the_key_of_another_machine_can_only_migrate_announced_guests(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("in-danger")
    plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.snapshot(guest.vm, "before")  # From now on its disk is built on another image.
    source, victim = stage.lab.hosts
    api.VM.start_on(guest.vm, stage.hosts[source.name], False, False)
    guest.wait_for_output(r"tick 2 ")
    uuid = api.VM.get_uuid(guest.vm)
    domain = libvirt.open(source.migrate_uri).lookupByUUIDString(uuid)
    with door_of(stage.lab, victim, stage.lab.shared) as door:
        # The result is the same whether or not QEMU listens on the port for another guest.
        assert knocked(victim.address) == errno.EAGAIN
        keys = door.keys_of("stolen", source.address)

        def move() -> None:
            target = MigrationTarget(
                destination_uri=door.uri(keys), migrate_uri=f"tcp://{victim.address}"
            )
            migrate(domain, uuid, target)

        # The attacker acts as an administrator with its own tools, and uses a new connection for
        # each call.
        for ask in (
            lambda held: held.listAllDomains(),
            lambda held: held.createXML(SHADOW),
            lambda held: held.lookupByUUIDString(uuid),
            lambda held: held.listAllStoragePools(),
            lambda held: held.getHostname(),
        ):
            assert REFUSAL in refused(ask, libvirt.open(door.uri(keys)))
        # The attacker acts as a host that sends a guest which the leader does not expect, from the
        # wrong address, or with another VM's disk.
        assert "the leader does not expect VM" in refused(move)
        known = IncomingVmPermit(vm_uuid=uuid, source="10.0.0.1", files=())
        door.expected[uuid] = known
        assert "the leader does not expect VM" in refused(move)
        door.expected[uuid] = IncomingVmPermit(vm_uuid=uuid, source=source.address)
        assert "names /" in refused(move)
        assert_closed(stage, source, victim)
        assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1)), "it has run all the time"

        # The leader's permit does not list the disk's backing files.
        disks = [api.VBD.get_VDI(vbd) for vbd in api.VM.get_VBDs(guest.vm)]
        files = [str(stage.disks / api.VDI.get_location(disk)) for disk in disks]
        kernel = api.VM.get_PV_kernel(guest.vm)
        door.expected[uuid] = IncomingVmPermit(
            vm_uuid=uuid, source=source.address, files=(*files, kernel)
        )
        door.unsaved_vtpms.add(uuid)
        assert "earlier TPM state" in refused(move)
        door.unsaved_vtpms.clear()
        assert_arrives_paused(stage, victim, uuid, move)


def assert_arrives_paused(
    stage: LabPool, victim: LabHost, uuid: str, move: Callable[[], None]
) -> None:
    """Migrate the guest to this host, assert that it is paused, and destroy it there."""
    with frozen_agent(stage, victim):
        move()
        there = libvirt.open(victim.migrate_uri).lookupByUUIDString(uuid)
        assert there.state()[0] == libvirt.VIR_DOMAIN_PAUSED
        assert len(backing_indexes(there.XMLDesc(), "vda")) == 1
        there.destroy()


@contextmanager
def frozen_agent(stage: LabPool, host: LabHost) -> Iterator[None]:
    """Keep the host's own agent for the block from ending a guest that it was not told of."""

    def find() -> frozenset[int]:
        programs = stage.lab.processes_on(host)
        return frozenset(pid for pid in programs if "host_agent" in command_of(pid))

    assert find()
    signal_all(find, signal.SIGSTOP)
    try:
        yield
    finally:
        signal_all(find, signal.SIGCONT)


def test_write_access_to_shared_storage_makes_no_host_open_its_own_files(stage: LabPool) -> None:
    api, guest, victim = stage.api, stage.guest("with-a-changed-disk"), stage.lab.hosts[1]
    vdi = a_disk(api, stage.sr)
    plugged(api, guest.vm, vdi)
    image, kept = stage.disks / api.VDI.get_location(vdi), stage.disks / "kept"
    image.rename(kept)

    def refused_by_host(call: Callable[..., Any], *arguments: Any) -> None:
        with pytest.raises(XenAPI.Failure) as caught:
            call(*arguments)
        assert caught.value.details[:2] == ["SR_BACKEND_FAILURE", "UNSAFE_IMAGE"]

    def start() -> None:
        api.VM.start_on(guest.vm, stage.hosts[victim.name], False, False)

    for attack in ATTACKS.values():
        attack(image)
        refused_by_host(start)
        refused_by_host(api.VDI.copy, vdi, stage.sr)
        assert api.VM.get_power_state(guest.vm) == "Halted"
        image.unlink()
    messages = api.message.get_all_records().values()
    told = {message["cls"] for message in messages if message["name"] == "UNSAFE_IMAGE"}
    assert told == {"VM", "SR"}

    kept.rename(image)
    start()
    guest.wait_for_output(r"tick 2 ")
    api.VM.suspend(guest.vm)
    memory = stage.disks / api.VDI.get_location(api.VM.get_suspend_VDI(guest.vm))
    saved = memory.read_bytes()
    memory.write_bytes(with_other_path(saved, api.VM.get_PV_kernel(guest.vm), "/etc/shadow"))
    refused_by_host(api.VM.resume, guest.vm, False, False)
    # The host replaces the console log with its own, so the guest's output still arrives there.
    memory.write_bytes(with_other_path(saved, str(guest.console), "/etc/cron.d/mine"))
    before = len(guest.output)
    api.VM.resume(guest.vm, False, False)
    guest.wait_for_output(r"tick \d+ ", after=before)
    api.VM.hard_shutdown(guest.vm)


def with_other_path(image: bytes, path: str, other: str) -> bytes:
    """Return a memory image of the same size, whose definition names `other` instead of `path`."""
    assert path.encode() in image
    return image.replace(path.encode(), other.rjust(len(path), "/").encode())


def knocked(address: str) -> int:
    """Return what becomes of a connection to the first port at which guests arrive."""
    with socket.socket() as connection:
        connection.settimeout(2.0)
        return connection.connect_ex((address, 49_152))


def assert_closed(stage: LabPool, source: LabHost, victim: LabHost) -> None:
    """Look from the stolen machine where QEMU and libvirt usually listen: consoles, memory and disks of guests."""
    script = (
        "import socket\n"
        "from concurrent.futures import ThreadPoolExecutor\n"
        "def knock(port):\n"
        "    with socket.socket() as s:\n"
        "        s.settimeout(2)\n"
        f"        if s.connect_ex(('{victim.address}', port)) == 0: print(port)\n"
        "ports = (*range(5900, 5911), *range(49152, 49216), 10809)\n"
        "list(ThreadPoolExecutor(len(ports)).map(knock, ports))\n"
    )
    argv = stage.lab.argv_in(source, ["/usr/bin/python3", "-c", script])
    found = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=200)
    assert found.stdout == ""
