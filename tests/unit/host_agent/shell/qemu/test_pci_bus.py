"""A guest gets no PCI function that the host uses, and none that differs from the assigned one."""

import errno
import os
import shutil
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import pytest

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from host_agent.shell.qemu import pci_bus, pci_users
from host_agent.shell.qemu.pci_bus import PciBus
from shared.hardware.pci import PCI_DEVICES_MAX, PciAssignment, PciDevice, PciObstacle
from shared.process.stuck_exit import SERVICE_PIDS
from shared.protocol.firmware import UefiConfig
from shared.protocol.messages import DomainConfig
from shared.xenapi.errors import PciDeviceInUse, PciDeviceMissing, PciDeviceUnavailable
from tests.contract.hypervisors import config
from tests.support import sysfs
from tests.support.sysfs import FakeMachine, link, write
from vmpool.machine.doctor.pci import check_iommu

URI: Final = "qemu:///system"
FIRST: Final = "0000:03:00.0"
Change = Callable[[FakeMachine, Path], object]


@pytest.fixture
def machine(tmp_path: Path) -> FakeMachine:
    return FakeMachine(tmp_path)


def devices(machine: FakeMachine) -> dict[str, PciDevice]:
    return {x.address.removeprefix("0000:"): x for x in PciBus(URI, machine.root).devices()}


def assigned(machine: FakeMachine, *names: str, **changes: Any) -> DomainConfig:
    functions = tuple(map(devices(machine).__getitem__, names))
    return config(pci_devices=(PciAssignment(number=0, functions=functions),), **changes)


def prepare(machine: FakeMachine, guest: DomainConfig) -> str:
    xml = domain_xml(guest, DomainEmulation(driver="qemu", accelerator="kvm"))
    return PciBus(URI, machine.root).prepare(xml, guest)


def number(device: Path) -> str:
    return (device / "dev").read_text().strip()


def test_a_function_is_reported_with_its_names_group_and_driver(machine: FakeMachine) -> None:
    machine.nvme_disk(machine.function("03:00.0", sysfs.NVME, group=7, driver="nvme"))
    for line in ("VENDOR_FROM_DATABASE=Intel", f"MODEL_FROM_DATABASE=\x1b{'x' * 200}"):
        machine.append(f"run/udev/data/+pci:{FIRST}", f"E:ID_{line}")
    machine.append(f"run/udev/data/+pci:{FIRST}", "E:ID_PCI_SUBCLASS_FROM_DATABASE=NVM")

    assert devices(machine)["03:00.0"] == PciDevice(
        address=FIRST,
        vendor_id="8086",
        device_id="0a54",
        class_id="0108",
        subsystem_vendor_id="1028",
        subsystem_device_id="1fe1",
        serial="PHLJ0001",
        vendor="Intel",
        product="x" * pci_bus.TEXT_MAX,
        class_name="NVM",
        driver="nvme",
        iommu_group=7,
    )


def test_no_function_of_this_machine_is_missing() -> None:
    expected = sorted(path.name for path in Path("/sys/bus/pci/devices").glob("????:*"))
    found = [device.address for device in PciBus(URI).devices()]
    assert found == expected or len(expected) > PCI_DEVICES_MAX


def test_a_card_and_its_iommu_group_go_together_without_bridges(machine: FakeMachine) -> None:
    machine.function("00:01.0", sysfs.HOST_BRIDGE, group=1)
    port = machine.function("00:01.1", sysfs.PCI_BRIDGE, group=1, driver="pcieport")
    machine.function("03:00.0", sysfs.VGA, group=1, below=port)
    machine.function("03:00.1", sysfs.AUDIO, group=2, below=port)
    machine.function("04:00.0", sysfs.USB, group=2)
    machine.function("00:1f.0", sysfs.ISA_BRIDGE)
    machine.function("00:1f.3", sysfs.AUDIO)
    for name in ("05:00.0", "05:01.0"):
        write(machine.function(name, sysfs.NIC), ari_enabled="1")

    found = devices(machine)

    assert found["03:00.0"].siblings == ("0000:03:00.1", "0000:04:00.0")
    assert found["05:00.0"].siblings == ("0000:05:01.0",)
    refused = {name for name, x in found.items() if x.obstacle is PciObstacle.SYSTEM_DEVICE}
    assert refused == {"00:01.0", "00:01.1", "00:1f.0", "00:1f.3"}
    prepare(machine, assigned(machine, "03:00.0", "03:00.1", "04:00.0"))
    with pytest.raises(PciDeviceMissing):
        prepare(machine, assigned(machine, "03:00.0", "03:00.1"))


def test_virtual_functions_go_singly_unless_they_share_a_group(machine: FakeMachine) -> None:
    physical = machine.function("03:00.0", sysfs.NIC, group=1)
    machine.interface(physical, "lo")
    machine.interface(machine.virtual_function("03:00.1", physical), "unused0")
    machine.virtual_function("03:00.2", physical)
    machine.virtual_function("03:00.3", physical, group=1)

    found = devices(machine)

    single = found["03:00.1"]
    assert (single.obstacle, single.siblings, single.physical_function) == (None, (), FIRST)
    assert single.serial == ""
    for name in ("03:00.0", "03:00.3"):
        assert found[name].obstacle is PciObstacle.HAS_VIRTUAL_FUNCTIONS


def _in_bridge(machine: FakeMachine, function: Path) -> None:
    bridge = machine.interface(machine.sys / "devices/virtual", "br0")
    link(machine.interface(function / "virtio2", "unused0") / "master", bridge)


def _under_vlan(machine: FakeMachine, function: Path) -> None:
    vlan = machine.interface(machine.sys / "devices/virtual", "unused0.5")
    link(machine.interface(function, "unused0") / "upper_unused0.5", vlan)


def _held(machine: FakeMachine, function: Path) -> None:
    volume = machine.disk(machine.sys / "devices/virtual/block", "dm-0")
    link(machine.disk(machine.scsi_disk(function, "sda"), "sda3") / "holders/dm-0", volume)


def _behind_vmd(machine: FakeMachine, function: Path) -> None:
    inner = machine.function("10000:e1:00.0", sysfs.NVME, below=function / "pci10000:e0")
    machine.mount(number(machine.nvme_disk(inner)), "/dev/root")


def _with_disk(then: Callable[[FakeMachine], object]) -> Change:
    return lambda machine, function: (machine.scsi_disk(function, "sda"), then(machine))


def _under_loop(machine: FakeMachine) -> None:
    loop = machine.disk(machine.sys / "devices/virtual/block", "loop0")
    write(loop / "loop", backing_file="/dev/sda")


def _with_nvme_over_fc(machine: FakeMachine, function: Path) -> None:
    write(machine.device(function / "host7/fc_host/host7", "fc_host"), port_name="0x10000090fa01")
    controller = machine.device(machine.sys / "devices/virtual/nvme-fabrics/ctl/nvme3", "nvme")
    write(controller, address="traddr=nn-0x20a:pn-0x20b,host_traddr=nn-0x200:pn-0x000010000090fa01")


def _rendering(machine: FakeMachine, function: Path) -> None:
    machine.device(function / "drm/renderD128", "drm", node="dri/renderD128")
    machine.process("ffmpeg", "/dev/dri/renderD128")


USES: Final[dict[str, tuple[Change, PciObstacle, str]]] = {
    "mounted partition": (
        lambda m, f: m.mount(number(m.disk(m.scsi_disk(f, "sda"), "sda1")), "/dev/root"),
        PciObstacle.FILE_SYSTEM,
        "sda1",
    ),
    "multipath NVMe": (
        lambda m, f: m.mount(number(m.disk(m.nvme_disk(f, is_multipath=True), "nvme0n1p1")), "x"),
        PciObstacle.FILE_SYSTEM,
        "nvme0n1p1",
    ),
    "VMD": (_behind_vmd, PciObstacle.FILE_SYSTEM, "nvme0n1"),
    "Btrfs": (_with_disk(lambda m: m.mount("0:31", "/dev/sda")), PciObstacle.FILE_SYSTEM, "sda"),
    "swap": (
        _with_disk(lambda m: m.append("proc/swaps", "/dev/sda    partition\t999420\t\t0\t\t-2")),
        PciObstacle.SWAP,
        "sda",
    ),
    "RAID, LVM or multipath": (_held, PciObstacle.DISK_IN_USE, "sda3"),
    "OSD": (_with_disk(lambda m: m.process("osd", "/dev/sda")), PciObstacle.DISK_IN_USE, "sda"),
    "loop device": (_with_disk(_under_loop), PciObstacle.DISK_IN_USE, "sda"),
    "NVMe over Fibre Channel": (_with_nvme_over_fc, PciObstacle.DISK_IN_USE, "nvme3"),
    "IPMI": (lambda _, f: write(f, **{"class": "0x0c0701"}), PciObstacle.SYSTEM_DEVICE, ""),
    "CXL memory": (lambda _, f: write(f, **{"class": "0x050210"}), PciObstacle.SYSTEM_DEVICE, ""),
    "disk without a node": (
        _with_disk(lambda m: (m.root / "dev/sda").unlink()),
        PciObstacle.UNKNOWN_USE,
        "sda",
    ),
    "watchdog": (
        lambda m, f: m.device(f / "watchdog/watchdog0", "watchdog", node="watchdog0"),
        PciObstacle.WATCHDOG,
        "watchdog0",
    ),
    # The addresses are those of the real machine.
    "address": (lambda m, f: m.interface(f, "lo"), PciObstacle.NETWORK, "lo"),
    "bridge or bond": (_in_bridge, PciObstacle.NETWORK, "unused0"),
    "VLAN": (_under_vlan, PciObstacle.NETWORK, "unused0"),
    "container's interface": (lambda _, f: write(f / "net"), PciObstacle.NETWORK, ""),
    "console": (lambda _, f: write(f, boot_vga="1"), PciObstacle.CONSOLE, ""),
    "open GPU": (_rendering, PciObstacle.OPEN_DEVICE, "/dev/dri/renderD128"),
}


@pytest.mark.parametrize("use", USES)
def test_a_start_is_refused_once_the_host_uses_a_function_of_the_group(
    machine: FakeMachine, use: str
) -> None:
    change, obstacle, user = USES[use]
    machine.function("03:00.0", sysfs.VGA, group=7)
    neighbour = machine.function("04:00.0", sysfs.SAS, group=7)
    machine.function("05:00.0", sysfs.VGA)
    guest = assigned(machine, "03:00.0", "04:00.0")
    prepare(machine, guest)

    change(machine, neighbour)

    with pytest.raises(PciDeviceUnavailable) as refusal:
        prepare(machine, guest)
    assert refusal.value.parameters == (FIRST, obstacle, user)
    found = devices(machine)
    assert found["03:00.0"].obstacle_address == neighbour.name
    assert found["05:00.0"].obstacle is None


def test_idle_and_reserved_functions_can_be_passed_through(machine: FakeMachine) -> None:
    machine.disk(machine.nvme_disk(machine.function("03:00.0", sysfs.NVME), is_multipath=True), "p")
    machine.process("udevadm", "/dev/nvme0n1", unit="systemd-udevd.service/udev")
    machine.interface(machine.function("04:00.0", sysfs.NIC), "unused0")
    write(machine.function("05:00.0", sysfs.VGA, driver="vfio-pci"), boot_vga="1")
    assert {device.obstacle for device in devices(machine).values()} == {None}


def test_a_node_that_only_the_closer_has_open_is_unused(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = machine.function("03:00.0", sysfs.VGA)
    machine.device(function / "drm/renderD128", "drm", node="dri/renderD128")
    closer = machine.process("vmpool-agent", "/dev/dri/renderD128")
    monkeypatch.setattr(SERVICE_PIDS, "closer", closer)
    assert devices(machine)["03:00.0"].obstacle is None


def test_an_interface_counts_as_used_if_the_addresses_are_unknown(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.interface(machine.function("03:00.0", sysfs.NIC), "unused0")
    monkeypatch.setenv("PATH", str(machine.root))
    assert devices(machine)["03:00.0"].obstacle is PciObstacle.UNKNOWN_USE


def test_a_function_counts_as_used_if_a_process_hides_its_open_files(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.nvme_disk(machine.function("03:00.0", sysfs.NVME))
    pid, list_directory = machine.process("ceph-osd", "/dev/nvme0n1"), os.listdir

    def deny(path: str) -> list[str]:
        if str(path).endswith(f"/{pid}/fd"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return list_directory(path)

    monkeypatch.setattr(os, "listdir", deny)
    assert devices(machine)["03:00.0"].obstacle is PciObstacle.UNKNOWN_USE


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for network namespaces")
@pytest.mark.parametrize("holder", ["proc/7/ns/net", "run/netns/container"])
def test_an_interface_is_used_by_its_macvlan_in_another_namespace(
    machine: FakeMachine, holder: str
) -> None:
    for name, index in (("03:00.0", "77"), ("04:00.0", "78")):
        write(machine.interface(machine.function(name, sysfs.NIC), f"nic{index}"), ifindex=index)
    add = "nsenter --net=/proc/$PPID/ns/net ip link add link nic name m netns $$ type macvlan"
    script = f"ip link add name nic index 77 type veth; unshare -n sh -ec '{add}; echo $$; cat'; :"
    argv, pipe = ("unshare", "-n", "sh", "-ec", script), subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe) as container:
        assert container.stdout is not None
        link(machine.root / holder, Path(f"/proc/{int(container.stdout.readline())}/ns/net"))
        assert [x.obstacle for x in devices(machine).values()] == [PciObstacle.NETWORK, None]


def on_exclusive_open(monkeypatch: pytest.MonkeyPatch, effect: Callable[[], object]) -> None:
    original = os.open

    def open_file(path: str, flags: int, *arguments: Any, **options: Any) -> int:
        if str(path).endswith("/dev/sda") and flags & os.O_EXCL:
            effect()
        return original(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", open_file)


def test_a_disk_that_the_kernel_has_claimed_is_in_use(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise OSError(errno.EBUSY, "as for a disk of a ZFS pool")

    machine.scsi_disk(machine.function("03:00.0", sysfs.SAS), "sda")
    on_exclusive_open(monkeypatch, refuse)
    assert devices(machine)["03:00.0"].obstacle is PciObstacle.DISK_IN_USE


def test_a_hung_disk_takes_one_thread_and_affects_no_other_function(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.scsi_disk(machine.function("03:00.0", sysfs.SAS), "sda")
    machine.function("04:00.0", sysfs.VGA)
    bus, recovered = PciBus(URI, machine.root), threading.Event()
    on_exclusive_open(monkeypatch, recovered.wait)
    monkeypatch.setattr(pci_users, "PROBE_TIMEOUT_S", 0.0)
    try:
        for _ in range(3):
            assert [x.obstacle for x in bus.devices()] == [PciObstacle.UNKNOWN_USE, None]
        (probe,) = (x for x in threading.enumerate() if x.name == "pci-disk-probe")
    finally:
        recovered.set()
    probe.join()
    monkeypatch.undo()
    assert [x.obstacle for x in bus.devices()] == [None, None]


async def test_a_hung_scan_repeats_the_last_list_and_takes_one_thread(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.function("03:00.0", sysfs.VGA)
    bus, recovered = PciBus(URI, machine.root), threading.Event()
    (known,) = await bus.inventory()
    monkeypatch.setattr(pci_bus, "find_iommu_obstacle", lambda _root: recovered.wait(60) and None)
    monkeypatch.setattr(pci_bus, "SCAN_TIMEOUT_S", 0.05)
    try:
        assert await bus.inventory() == (known,)
        monkeypatch.undo()
        machine.function("04:00.0", sysfs.VGA)
        assert await bus.inventory() == (known,)
    finally:
        recovered.set()


@pytest.mark.parametrize(
    ("script", "obstacle"),
    [
        ("echo '  local vmpool-sr.1'", PciObstacle.DISK_IN_USE),
        (f"echo '  vmpool-{UUID(int=1)} lock'", PciObstacle.DISK_IN_USE),
        ("echo '  vmpool-vg root'", None),
        ("exit 5", PciObstacle.UNKNOWN_USE),
    ],
)
def test_the_disk_of_an_sr_is_in_use_without_any_active_volume(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch, script: str, obstacle: PciObstacle | None
) -> None:
    partition = machine.disk(machine.scsi_disk(machine.function("03:00.0", sysfs.SAS), "sda"), "p")
    machine.append(f"run/udev/data/b{number(partition)}", "E:ID_FS_TYPE=LVM2_member")
    (write(machine.root / "bin", lvm=f"#!/bin/sh\n{script}") / "lvm").chmod(0o755)
    monkeypatch.setenv("PATH", str(machine.root / "bin"))
    assert devices(machine)["03:00.0"].obstacle is obstacle


def test_a_group_belongs_to_the_process_that_has_it_open(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = machine.function("03:00.0", sysfs.NVME, group=7)
    machine.nvme_disk(function)
    owner, other = assigned(machine, "03:00.0"), assigned(machine, "03:00.0")
    shutil.rmtree(function / "nvme")
    pid = machine.process("qemu", "/dev/vfio/7")
    found = devices(machine)["03:00.0"]
    assert (found.obstacle, found.obstacle_user) == (PciObstacle.FOREIGN_GUEST, f"qemu (PID {pid})")

    monkeypatch.setattr(pci_bus, "find_guests", lambda _uri: {owner.vm_uuid: pid})

    assert devices(machine)["03:00.0"].obstacle is None
    prepare(machine, owner)  # The command is repeated.
    with pytest.raises(PciDeviceInUse) as refusal:
        prepare(machine, other)
    assert refusal.value.parameters == (FIRST, owner.vm_uuid)


REPLACEMENTS: Final[dict[str, Change]] = {
    "removed": lambda _, f: shutil.rmtree(f),
    "another model": lambda _, f: write(f, device="0x0a55"),
    "another board": lambda _, f: write(f, subsystem_device="0x0001"),
    "another disk": lambda _, f: write(f / "nvme/nvme0", serial="PHLJ0002"),
    "another NIC": lambda _, f: write(f.with_suffix(".1") / "net/unused0", address="3c:0:0:0:0:2"),
    "a new sibling": lambda m, _: m.function("04:00.0", sysfs.USB, group=7),
}


@pytest.mark.parametrize("replacement", REPLACEMENTS)
def test_a_guest_gets_no_other_hardware_at_its_address(
    machine: FakeMachine, replacement: str
) -> None:
    machine.nvme_disk(function := machine.function("03:00.0", sysfs.NVME, group=7))
    machine.interface(machine.function("03:00.1", sysfs.NIC), "unused0")
    guest = assigned(machine, "03:00.0", "03:00.1")
    prepare(machine, guest)
    REPLACEMENTS[replacement](machine, function)
    with pytest.raises(PciDeviceMissing):
        prepare(machine, guest)


def test_a_long_list_loses_system_devices_first(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("host_agent.core.domains.pci_devices.PCI_DEVICES_MAX", 10)
    machine.function("00:00.0", sysfs.HOST_BRIDGE)
    for slot in range(9):
        machine.function(f"03:{slot:02x}.0", sysfs.NIC, group=7)
    machine.function("ff:00.0", sysfs.VGA)
    found = [(x.obstacle, x.siblings) for x in devices(machine).values()]
    assert found == [*[(PciObstacle.GROUP_TOO_LARGE, ())] * 9, (None, ())]


def test_a_uefi_guest_gets_the_address_width_of_the_cpu_and_the_iommu(machine: FakeMachine) -> None:
    machine.function("03:00.0", sysfs.VGA)
    guest = assigned(machine, "03:00.0", uefi=UefiConfig())
    assert '<maxphysaddr mode="emulate" bits="42"' in prepare(machine, guest)
    write(machine.sys / "class/iommu/dmar0/intel-iommu", cap="d2008c40660462")
    assert 'bits="39"' in prepare(machine, guest)
    assert "maxphysaddr" not in prepare(machine, assigned(machine, "03:00.0"))


def test_doctor_explains_why_no_function_can_be_isolated(machine: FakeMachine) -> None:
    def diagnosis() -> tuple[PciObstacle | None, str]:
        (finding,) = check_iommu(URI, machine.root)
        assert finding.level == "ok"
        return devices(machine)["03:00.0"].obstacle, finding.advice.split(",")[0].split(" (")[0]

    function = machine.function("03:00.0", sysfs.VGA)
    assert diagnosis() == (None, "")
    write(machine.sys / "kernel/irq/25", chip_name="PCI-MSI")
    write(machine.sys / "module/vfio_iommu_type1/parameters", allow_unsafe_interrupts="Y")
    remapping = "enable interrupt remapping or x2APIC in the firmware setup"
    assert diagnosis() == (PciObstacle.NO_INTERRUPT_REMAPPING, remapping)
    for path in (function / "iommu_group", machine.sys / "class/iommu/dmar0"):
        path.unlink()
    assert diagnosis() == (PciObstacle.NO_IOMMU, "enable the IOMMU")
    write(machine.sys / "firmware/acpi/tables", DMAR="")
    assert diagnosis() == (PciObstacle.NO_IOMMU, "in /etc/default/grub")
