"""The lab that other tests depend on creates real hosts, and removes them afterwards."""

import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import libvirt
import pytest

from deploy.lab.guest import build_guest
from deploy.lab.hosts import Lab, LabConfig, LabHost, default_cache
from deploy.lab.network import GUESTS_BRIDGE, connect_bridge, connect_host
from deploy.lab.preflight import LabFailed, LabUnavailable, lab_unavailable_reason
from deploy.lab.processes import command_of, wait_until
from tests.source_files import ROOT
from tests.support.lab.leftovers import remains
from tests.support.lab.networks import own_network

REASON = lab_unavailable_reason()
pytestmark = [pytest.mark.lab, pytest.mark.skipif(REASON is not None, reason=str(REASON))]

MIGRATE = (
    libvirt.VIR_MIGRATE_LIVE
    | libvirt.VIR_MIGRATE_PEER2PEER
    | libvirt.VIR_MIGRATE_PERSIST_DEST
    | libvirt.VIR_MIGRATE_UNDEFINE_SOURCE
)
# For what a guest does by emulation, or a libvirtd, on a busy machine.
WAIT_S_MAX = 300.0
SYSRQ_C = [56, 99, 46]  # with Alt; a Linux panics, too
UNBORN = "state='paused' reason='starting up' pid='0'"
INCOMING = "<job type='none' async='migration in' phase='prepare' flags='0x3b'/>"
DOMAIN_XML = """
<domain type='qemu'>
  <name>{name}</name>
  <memory unit='MiB'>96</memory>
  <vcpu>1</vcpu>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <kernel>{kernel}</kernel>
    <cmdline>vmpool.tick_ms=200</cmdline>
  </os>
  <features><acpi/><apic/></features>
  <on_poweroff>destroy</on_poweroff>
  <on_reboot>restart</on_reboot>
  <on_crash>destroy</on_crash>
  <devices>
    <serial type='file'><source path='{console}' append='on'/></serial>
    <memballoon model='virtio'/>
    <panic model='isa'/>
  </devices>
</domain>
"""


@dataclass(frozen=True, slots=True)
class Console:
    """What a guest has said, on whichever host it was."""

    path: Path

    def ticks(self) -> list[int]:
        text = self.path.read_text(errors="replace") if self.path.exists() else ""
        return [int(number) for number in re.findall(r"^tick (\d+) .*\n", text, re.MULTILINE)]

    def goes_on(self) -> None:
        said = len(self.ticks())
        wait_until(
            lambda: len(self.ticks()) > said + 1,
            timeout_s=WAIT_S_MAX,
            description="the guest goes on",
        )

    def is_silent(self) -> bool:
        said = len(self.ticks())
        # Fixed delay: a running guest prints five ticks in this time.
        time.sleep(1.0)
        return len(self.ticks()) == said


@pytest.fixture(scope="module")
def kernel() -> Path:
    return build_guest(default_cache())


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = Lab.up(
        LabConfig(data=tmp_path_factory.mktemp("lab"), hosts=2, name=own_network("lab").name)
    )
    try:
        yield lab
    finally:
        lab.down()


@pytest.fixture
def other() -> str:
    """The name of a second lab."""
    return own_network("other").name


def connect(host: LabHost) -> closing[libvirt.virConnect]:
    return closing(libvirt.open(host.migrate_uri))


def start_guest(lab: Lab, host: LabHost, kernel: Path, *, name: str) -> Console:
    """Define and start a guest, and wait until it has ticked twice."""
    console = Console(lab.shared / f"{name}.console")
    xml = DOMAIN_XML.format(name=name, kernel=kernel, console=console.path)
    with connect(host) as connection:
        connection.defineXML(xml).create()
    wait_until(lambda: 2 in console.ticks(), timeout_s=WAIT_S_MAX, description="the guest ticks")
    return console


def running(host: LabHost) -> list[str]:
    with connect(host) as connection:
        active = connection.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
        return sorted(domain.name() for domain in active)


def test_only_root_reaches_the_hosts_which_ask_for_no_password(lab: Lab) -> None:
    host = lab.hosts[0]
    local = host.directory / "run/libvirt/libvirt-sock"
    lab.config.data.parent.chmod(0o755)
    for uri in (host.migrate_uri, f"qemu+unix:///system?socket={local}"):
        ask = ["virsh", "--connect", uri, "hostname"]
        assert subprocess.run(ask, check=False).returncode == 0
        refused = subprocess.run(
            ask, user=65534, group=65534, extra_groups=[], stderr=subprocess.PIPE, check=False
        )
        assert b"Permission denied" in refused.stderr


def test_a_migrated_guest_is_the_same_running_guest(lab: Lab, kernel: Path) -> None:
    first, second = lab.hosts
    console = start_guest(lab, first, kernel, name="migrated")

    with connect(first) as source:
        domain = source.lookupByName("migrated")
        domain.migrateToURI3(second.migrate_uri, {}, MIGRATE)
    console.goes_on()

    # Each tick appears once, so the guest neither rebooted nor ran on both hosts.
    assert console.ticks() == list(range(1, len(console.ticks()) + 1))
    assert running(first) == []
    assert running(second) == ["migrated"]

    with connect(second) as target:
        domain = target.lookupByName("migrated")
        domain.shutdown()
        wait_until(
            lambda: not domain.isActive(), timeout_s=WAIT_S_MAX, description="the guest powers off"
        )
    assert "power button" in console.path.read_text()


def test_the_guest_reports_a_crash_through_its_panic_device(lab: Lab, kernel: Path) -> None:
    first, _ = lab.hosts
    start_guest(lab, first, kernel, name="crashing")

    with connect(first) as connection:
        domain = connection.lookupByName("crashing")
        domain.sendKey(libvirt.VIR_KEYCODE_SET_LINUX, 0, SYSRQ_C, len(SYSRQ_C), 0)
        wait_until(
            lambda: not domain.isActive(), timeout_s=WAIT_S_MAX, description="the guest crashes"
        )
        _, reason = domain.state()

    assert reason == libvirt.VIR_DOMAIN_SHUTOFF_CRASHED


def test_a_frozen_host_does_not_run_until_it_is_thawed(lab: Lab, kernel: Path) -> None:
    first, second = lab.hosts
    console = start_guest(lab, first, kernel, name="frozen")

    lab.freeze_host(first)
    try:
        assert console.is_silent()
        assert lab.is_responding(second)
    finally:
        lab.thaw_host(first)

    console.goes_on()
    assert lab.is_responding(first)
    assert console.ticks() == list(range(1, len(console.ticks()) + 1))


def test_a_domain_that_libvirt_cannot_end_is_dropped_while_another_guest_keeps_running(
    lab: Lab, kernel: Path
) -> None:
    first, _ = lab.hosts
    console = start_guest(lab, first, kernel, name="bystander")
    console_path = lab.shared / "unborn.console"
    xml = DOMAIN_XML.format(name="unborn", kernel=kernel, console=console_path)
    with connect(first) as connection:
        connection.createXML(xml, libvirt.VIR_DOMAIN_START_PAUSED)
    # What a libvirtd leaves that is killed as it begins an incoming domain.
    lab.kill_libvirtd(first)
    status = first.directory / "run/libvirt/qemu/unborn.xml"
    os.kill(int(status.with_suffix(".pid").read_text()), signal.SIGKILL)
    text = re.sub(r"(?<=<domstatus ).*(?=>)", UNBORN, status.read_text())
    status.write_text(re.sub(r"<job .*/>", INCOMING, text))
    lab.start_host(first)
    assert {"bystander", "unborn"} <= set(running(first))

    lab.kill_libvirtd(first)
    assert lab.drop_incomplete_domains(first) == ["unborn"]
    lab.start_host(first)

    assert "bystander" in running(first)
    assert "unborn" not in running(first)
    console.goes_on()


def test_a_guest_outlives_its_libvirtd_but_not_its_host(lab: Lab, kernel: Path) -> None:
    first, second = lab.hosts
    console = start_guest(lab, first, kernel, name="doomed")
    elsewhere = lab.processes_on(second)

    lab.kill_libvirtd(first)
    console.goes_on()
    lab.start_host(first)
    assert "doomed" in running(first)

    lab.kill_host(first)
    assert lab.processes_on(first) == frozenset()
    assert console.is_silent()
    assert lab.processes_on(second) == elsewhere

    lab.start_host(first)
    assert running(first) == []
    with connect(first) as connection:
        assert connection.lookupByName("doomed").isPersistent()


def test_a_partitioned_host_is_unreachable_but_alive(lab: Lab) -> None:
    first, second = lab.hosts

    def reaches(source: LabHost, target: LabHost) -> bool:
        uri = target.migrate_uri
        argv = lab.argv_in(source, ["timeout", "3", "virsh", "--connect", uri, "hostname"])
        return subprocess.run(argv, check=False, capture_output=True).returncode == 0

    wait_until(
        lambda: reaches(first, second), timeout_s=WAIT_S_MAX, description="they are connected"
    )
    lab.partition_host(first)
    try:
        assert not reaches(first, second)
        assert not reaches(second, first)
        assert lab.is_responding(first)
        with pytest.raises(OSError):  # noqa: PT011 - refused, timed out and unreachable all do
            socket.create_connection((first.address, 16509), timeout=0.5).close()
    finally:
        lab.heal_host(first)
    wait_until(
        lambda: reaches(second, first), timeout_s=WAIT_S_MAX, description="the cable works again"
    )


def test_a_host_appears_to_itself_as_a_separate_machine(lab: Lab) -> None:
    def said(host: LabHost, *argv: str) -> str:
        result = subprocess.run(lab.argv_in(host, argv), check=True, capture_output=True, text=True)
        return result.stdout.strip()

    before = Path("/etc/hosts").read_text()
    first, second = lab.hosts
    (lab.shared / "note").write_text("seen by all")

    assert said(first, "uname", "-n") == "host1"
    assert said(second, "uname", "-n") == "host2"
    assert said(first, "ls", "/sys/class/net").split() == ["eth0", "lo", GUESTS_BRIDGE]
    assert said(first, "getent", "hosts", "host2").split() == [second.address, "host2"]
    assert said(second, "cat", str(lab.shared / "note")) == "seen by all"
    assert first.uuid != second.uuid
    for host in lab.hosts:
        with connect(host) as connection:
            assert f"<uuid>{host.uuid}</uuid>" in connection.getCapabilities()
    assert Path("/etc/hosts").read_text() == before


def test_bringing_up_an_existing_lab_repairs_only_its_dead_hosts(lab: Lab) -> None:
    first, second = lab.hosts
    untouched = lab.processes_on(second)
    lab.kill_host(first)
    holder = int((first.directory / "holder.pid").read_text())
    subprocess.run(["kill", "-9", str(holder)], check=True)
    wait_until(
        lambda: not command_of(holder), timeout_s=WAIT_S_MAX, description="the holder has ended"
    )

    repaired = Lab.up(lab.config)

    assert repaired == lab == Lab.open(lab.config.data)
    assert all(lab.is_responding(host) for host in lab.hosts)
    assert lab.processes_on(second) == untouched


def test_a_second_lab_can_run_only_under_a_different_name(
    lab: Lab, other: str, tmp_path: Path
) -> None:
    with pytest.raises(LabUnavailable, match="another name"):
        Lab.up(replace(lab.config, data=tmp_path, hosts=1))
    with pytest.raises(LabUnavailable, match="take it down first"):
        Lab.up(replace(lab.config, hosts=1))

    Lab.up(LabConfig(data=tmp_path, hosts=1, name=other)).down()

    assert remains(tmp_path, other) == []
    assert all(lab.is_responding(host) for host in lab.hosts)


def test_a_lab_that_cannot_be_completed_leaves_nothing_behind(other: str, tmp_path: Path) -> None:
    (tmp_path / "host2").write_text("in the way of the second host's folder")

    with pytest.raises(OSError, match="host2"):
        Lab.up(LabConfig(data=tmp_path, hosts=2, name=other))

    assert remains(tmp_path, other) == []


def test_down_leaves_nothing_behind(other: str, tmp_path: Path, kernel: Path) -> None:
    lab = Lab.up(LabConfig(data=tmp_path, hosts=2, name=other))
    first, _ = lab.hosts
    start_guest(lab, first, kernel, name="left")
    lab.freeze_host(first)
    with subprocess.Popen(lab.argv_in(first, ["sleep", "600"])) as agent:
        wait_until(
            lambda: agent.pid in lab.processes_on(first),
            timeout_s=WAIT_S_MAX,
            description="it runs",
        )
        assert remains(tmp_path, other) != []

        lab.down()

        assert agent.wait(timeout=WAIT_S_MAX) == -9
    assert remains(tmp_path, other) == []
    lab.down()
    with pytest.raises(LabUnavailable, match="no lab"):
        Lab.open(tmp_path)
    with pytest.raises(LabFailed, match="not running"):
        lab.argv_in(first, ["true"])


@pytest.mark.parametrize("crash", ["holders dead", "namespaces unnamed"])
def test_down_cleans_up_after_a_crashed_lab(
    other: str, tmp_path: Path, crash: str, request: pytest.FixtureRequest
) -> None:
    lab = Lab.up(LabConfig(data=tmp_path, hosts=1, name=other))
    request.addfinalizer(lab.down)
    (host,) = lab.hosts
    breakers: dict[str, Callable[[], list[str]]] = {
        "holders dead": lambda: ["kill", "-9", (host.directory / "holder.pid").read_text().strip()],
        "namespaces unnamed": lambda: ["ip", "netns", "delete", host.netns],
    }
    subprocess.run(breakers[crash](), check=True)
    assert lab.processes_on(host) != frozenset()

    Lab.open(tmp_path).down()

    assert remains(tmp_path, other) == []


def test_the_machines_of_an_interrupted_test_are_removed_with_its_directory(tmp_path: Path) -> None:
    network = own_network("left")
    connect_bridge(network, tmp_path / "machines")
    connect_host(network, 1)
    boot = ["ip", "netns", "exec", network.netns(1), "sh", "-c", "echo booted; exec sleep 60"]
    with subprocess.Popen(boot, stdout=subprocess.PIPE) as machine:
        assert machine.stdout is not None
        machine.stdout.readline()
        script = "vmpool_directory_to_remove=$0; . deploy/test-directory.sh"
        subprocess.run(["bash", "-c", script, tmp_path], cwd=ROOT, check=True)

    assert machine.returncode == -signal.SIGKILL
    assert remains(tmp_path, network.name) == []
