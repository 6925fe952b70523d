"""Finds out whether the host uses a PCI function.

Problem: the kernel unbinds a driver on request, even from under the root file system.

Mechanism: sysfs lists each disk, interface, watchdog and device node below the function that
provides it. These are compared with the mounts, the swap areas, the addresses and the open files of
all processes. The kernel itself is then asked whether anything has claimed the remaining disks.

Safety: a function whose use cannot be determined counts as used. Only the last step accesses
hardware. It runs in one thread for each function, so a disk that hangs delays no other function.

See docs/design/guests.md#pci-devices.
"""

import errno
import json
import os
import re
import shutil
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from threading import Lock, Thread
from typing import Final, NamedTuple

from host_agent.shell.luns.devices import read_attribute
from host_agent.shell.ports.lvm import SR_MARKER_PREFIX
from shared.hardware.pci import PciObstacle
from shared.limits.names import is_uuid
from shared.process.mounts import read_mounts
from shared.process.programs import program_output, run_program
from shared.process.stuck_exit import SERVICE_PIDS
from shared.storage.luns import SHARED_GROUP_PREFIX

PROBE_TIMEOUT_S: Final = 5.0
COMMAND_TIMEOUT_S: Final = 5.0
# The drivers that only reserve a function for guests.
_STUB_DRIVERS: Final = ("vfio-pci", "pci-stub")
# udev opens each new disk briefly, such as one that a guest has just returned.
_UDEV_CGROUP: Final = "/systemd-udevd.service"
_LIST_VOLUMES: Final = ("lvm", "lvs", "--readonly", "--noheadings", "-o", "vg_name,lv_name")
_LIST_LINKS: Final = ("ip", "--json", "--details", "link", "show")


class Use(NamedTuple):
    """One way in which the host uses a function. `user` is a name for display."""

    obstacle: PciObstacle
    user: str


def read_udev_properties(root: Path, device: str) -> dict[str, str]:
    """Return the properties of a device in udev's database, by its name there, such as b8:0."""
    data = read_attribute(root / "run/udev/data" / device)
    return dict(re.findall(r"^E:(\w+)=(.*)$", data, re.MULTILINE))


def link_name(link: Path) -> str:
    """Return the last component of a link's target, or "" if there is no such link."""
    try:
        return link.readlink().name
    except OSError:
        return ""


class HostUsage:
    """One observation of the machine whose root directory is `root`. Its parts are read on demand."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._classes: dict[str, dict[str, list[Path]]] = {}

    def find_use(self, function: Path) -> Use | None:
        """Return a use of the function with this sysfs directory, without accessing any hardware."""
        address = function.name
        is_reserved = link_name(function / "driver") in _STUB_DRIVERS
        if read_attribute(function / "boot_vga") == "1" and not is_reserved:
            return Use(PciObstacle.CONSOLE, "")
        # The agent may arm any watchdog at any time.
        if watchdogs := self.provided_by(address, "class/watchdog"):
            return Use(PciObstacle.WATCHDOG, watchdogs[0].name)
        storage = self._disk_use(address) or self._fabric_use(address)
        return storage or self._network_use(function) or self._node_use(address)

    def provided_by(self, address: str, listing: str) -> list[Path]:
        """Return the sysfs directories of a function's devices in a listing, such as class/net."""
        if listing not in self._classes:
            found = self._classes[listing] = defaultdict[str, list[Path]](list)
            for link in sorted((self._root / "sys" / listing).glob("*")):
                with suppress(OSError):  # The device has disappeared, or this is an attribute.
                    device = Path(os.path.normpath(link.parent / os.readlink(link)))
                    for part in {x for parent in _hardware_of(device) for x in parent.parts}:
                        found[part].append(device)
        return self._classes[listing].get(address, [])

    def disks_of(self, address: str) -> list[Path]:
        """Return a function's disks and partitions. The hidden paths of NVMe have no number."""
        return [disk for disk in self.provided_by(address, "class/block") if _number_of(disk)]

    def group_holders(self, group: int) -> list[int]:
        """Return the PIDs of the processes that have an IOMMU group open."""
        return self._open_files.get(f"/dev/vfio/{group}", [])

    def _disk_use(self, address: str) -> Use | None:
        if not (disks := self.disks_of(address)):
            return None
        mounts = read_mounts(self._root / "proc/self/mountinfo")
        # The device number of a Btrfs mount is not that of its disk.
        mounted = {mount.device for mount in mounts} | {mount.source for mount in mounts}
        swaps = {line.split()[0] for line in self._lines("proc/swaps")}
        loops = set(map(read_attribute, self._root.glob("sys/class/block/*/loop/backing_file")))
        for disk in disks:
            node = _node_of(disk)
            if node in mounted or _number_of(disk) in mounted:
                return Use(PciObstacle.FILE_SYSTEM, disk.name)
            if node in swaps:
                return Use(PciObstacle.SWAP, disk.name)
            if any(disk.glob("holders/*")) or node in loops or self._is_open(node):
                return Use(PciObstacle.DISK_IN_USE, disk.name)
        return None

    def _fabric_use(self, address: str) -> Use | None:
        """Find an NVMe controller behind a Fibre Channel port. sysfs lists it below no function."""
        for port in self.provided_by(address, "class/fc_host"):
            name = read_attribute(port / "port_name").removeprefix("0x").zfill(16)
            for controller in sorted(self._root.glob("sys/class/nvme/*")):
                if f":pn-0x{name}" in read_attribute(controller / "address"):
                    return Use(PciObstacle.DISK_IN_USE, controller.name)
        return None

    def _network_use(self, function: Path) -> Use | None:
        # sysfs hides the interfaces of other network namespaces, but not their parent directory.
        for directory in (*function.glob("net"), *function.glob("virtio*/net")):
            if not any(directory.iterdir()):
                return Use(PciObstacle.NETWORK, "")
        for interface in self.provided_by(function.name, "class/net"):
            if link_name(interface / "master") or any(interface.glob("upper_*")):
                return Use(PciObstacle.NETWORK, interface.name)
            if interface.name in (self._addressed_interfaces or ()):
                return Use(PciObstacle.NETWORK, interface.name)
            if self._addressed_interfaces is None or self._lower_indexes is None:
                return Use(PciObstacle.UNKNOWN_USE, interface.name)
            if read_attribute(interface / "ifindex") in self._lower_indexes:
                return Use(PciObstacle.NETWORK, interface.name)
        return None

    def _node_use(self, address: str) -> Use | None:
        for node in map(_node_of, self.provided_by(address, "dev/char")):
            if not node.startswith("/dev/vfio/") and self._is_open(node):
                return Use(PciObstacle.OPEN_DEVICE, node)
        return None

    def _is_open(self, node: str) -> bool:
        # This process opens disks to probe them, and its closer shows the same descriptors.
        own = (os.getpid(), SERVICE_PIDS.closer)
        others = (pid for pid in self._open_files.get(node, ()) if pid not in own)
        return any(
            _UDEV_CGROUP not in read_attribute(self._root / f"proc/{x}/cgroup") for x in others
        )

    @cached_property
    def _open_files(self) -> dict[str, list[int]]:
        """The PIDs that have each file open. Following a link could block on its storage."""
        found: dict[str, list[int]] = defaultdict(list)
        for pid in filter(str.isdigit, os.listdir(self._root / "proc")):
            directory = f"{self._root}/proc/{pid}/fd"
            with suppress(FileNotFoundError, ProcessLookupError):
                for descriptor in os.listdir(directory):
                    with suppress(FileNotFoundError, ProcessLookupError):
                        found[os.readlink(f"{directory}/{descriptor}")].append(int(pid))
        return found

    @cached_property
    def _addressed_interfaces(self) -> set[str] | None:
        """The interfaces with an address, or None if unknown. IPv6's automatic one does not count."""
        output = program_output(("ip", "--json", "address", "show"), timeout_s=COMMAND_TIMEOUT_S)
        if not output:
            return None
        return {
            interface["ifname"]
            for interface in json.loads(output)
            for address in interface.get("addr_info", ())
            if (address.get("family"), address.get("scope")) != ("inet6", "link")
        }

    @cached_property
    def _lower_indexes(self) -> set[str] | None:
        """The indexes of the interfaces below other namespaces' VLANs and macvlans, or None.

        sysfs shows no link between namespaces. An index may also mean one of a third namespace.
        """
        found, deadline = set[str](), time.monotonic() + COMMAND_TIMEOUT_S
        for path in self._other_namespaces():
            if (left_s := deadline - time.monotonic()) <= 0:
                return None
            output = program_output(("nsenter", f"--net={path}", *_LIST_LINKS), timeout_s=left_s)
            if not output and os.path.exists(path):  # Otherwise its process has just ended.
                return None
            for link in json.loads(output or "[]"):
                if "link_netnsid" in link and link.get("linkinfo", {}).get("info_kind") != "veth":
                    found.add(str(link.get("link_index")))
        return found

    def _other_namespaces(self) -> Iterable[Path]:
        """Return a file for each other network namespace that has a process or a name."""
        own, found = os.stat("/proc/self/ns/net"), dict[int, Path]()
        pids = filter(str.isdigit, os.listdir(self._root / "proc"))
        of_processes = (self._root / f"proc/{pid}/ns/net" for pid in pids)
        for path in (*self._root.glob("run/netns/*"), *of_processes):
            with suppress(OSError):
                if (status := path.stat()).st_dev == own.st_dev and status.st_ino != own.st_ino:
                    found.setdefault(status.st_ino, path)
        return found.values()

    def _lines(self, file: str) -> list[str]:
        return (self._root / file).read_text(errors="replace").splitlines()


def _hardware_of(device: Path) -> Iterator[Path]:
    """Yield a device's directory and, for a multipath NVMe namespace, those of its controllers."""
    yield device
    if "nvme-subsystem" in device.parts:
        subsystem = Path(*device.parts[: device.parts.index("nvme-subsystem") + 2])
        yield from (link.resolve() for link in subsystem.glob("nvme*") if link.is_symlink())


def _number_of(device: Path) -> str:
    return read_attribute(device / "dev")


def _node_of(device: Path) -> str:
    name = re.search(r"^DEVNAME=(.*)$", read_attribute(device / "uevent"), re.MULTILINE)
    return f"/dev/{name[1] if name else device.name}"


def _identifies_sr(name: str) -> bool:
    """Return whether this is the marker volume of a local SR, or the group of a shared one."""
    prefix, _, uuid = name.partition(SHARED_GROUP_PREFIX)
    return name.startswith(SR_MARKER_PREFIX) or (not prefix and is_uuid(uuid))


class _Probe(Thread):
    """Checks the disks of one function. `use` is final once the thread has ended."""

    def __init__(self, root: Path, disks: Sequence[Path]) -> None:
        super().__init__(name="pci-disk-probe", daemon=True)
        self._root, self._disks = root, disks
        self.deadline = time.monotonic() + PROBE_TIMEOUT_S
        self.use: Use | None = Use(PciObstacle.UNKNOWN_USE, disks[0].name)

    def run(self) -> None:
        for disk in self._disks:
            self.use = Use(PciObstacle.UNKNOWN_USE, disk.name)
            try:
                if self._is_claimed(disk) or self._holds_sr(disk):
                    self.use = Use(PciObstacle.DISK_IN_USE, disk.name)
                    return
            except OSError:
                if disk.exists():  # Otherwise a guest has just taken the function.
                    return
        self.use = None

    def _is_claimed(self, disk: Path) -> bool:
        """Return whether anything has the disk exclusively, such as ZFS or a container's mount."""
        if (disk / "partition").exists():
            return False  # The claim of a partition also applies to its disk.
        try:
            os.close(os.open(f"{self._root}{_node_of(disk)}", os.O_EXCL | os.O_NONBLOCK))
        except OSError as error:
            if error.errno not in {errno.EBUSY, errno.ENOMEDIUM, errno.ENXIO}:
                raise
            return error.errno == errno.EBUSY
        return False

    def _holds_sr(self, disk: Path) -> bool:
        """Return whether the disk belongs to an LVM SR, which nothing holds while it is empty."""
        properties = read_udev_properties(self._root, f"b{_number_of(disk)}")
        if properties.get("ID_FS_TYPE") != "LVM2_member" or not shutil.which("lvm"):
            return False
        argv = (*_LIST_VOLUMES, "--devices", _node_of(disk))
        done = run_program(argv, timeout_s=COMMAND_TIMEOUT_S)
        if done.returncode:
            raise OSError(done.stderr)
        return any(map(_identifies_sr, done.stdout.split()))


class DiskProbes:
    """Asks the kernel and LVM about disks. A function has at most one probe, however long it hangs."""

    def __init__(self, root: Path) -> None:
        self._root, self._lock = root, Lock()
        self._probes: dict[str, _Probe] = {}

    def find_uses(self, usage: HostUsage, addresses: Collection[str]) -> dict[str, Use]:
        """Return the uses of these functions' disks by address, after PROBE_TIMEOUT_S at most."""
        probes = dict(self._start(usage, addresses))
        for probe in probes.values():
            probe.join(max(0.0, probe.deadline - time.monotonic()))
        return {address: use for address, probe in probes.items() if (use := probe.use)}

    def _start(self, usage: HostUsage, addresses: Iterable[str]) -> list[tuple[str, _Probe]]:
        disks = {address: found for address in addresses if (found := usage.disks_of(address))}
        with self._lock:
            self._probes = {address: x for address, x in self._probes.items() if x.is_alive()}
            for address in sorted(disks.keys() - self._probes.keys()):
                self._probes[address] = _Probe(self._root, disks[address])
                self._probes[address].start()
            return [(address, self._probes[address]) for address in disks]
