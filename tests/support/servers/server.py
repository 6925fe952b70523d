"""A virtual server: a stock Debian in an emulated machine whose CPU supports KVM.

The server has two NICs, a spare disk, a hardware watchdog and a BMC. Its QEMU and the BMC's network
interface run on the native machine. docs/development/tests.md#test-on-virtual-servers explains the settings.
"""

import json
import secrets
import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from deploy.lab.preflight import LabFailed
from deploy.package.rootfs import run
from tests.support.pool import until
from tests.support.servers.images import EMULATOR, mounted_disk, write_files
from tests.support.servers.native import (
    COMMAND_TIMEOUT_S,
    IMAGE,
    POOL,
    NativeMachine,
    run_script,
)

# The server's clocks run this many times slower than real time.
SLOWDOWN: Final = 6
BOOT_TIMEOUT_S: Final = 1_200.0
MONITOR_TIMEOUT_S: Final = 60.0
# Each disk is a raw image with the state of the checkpoint, and a qcow2 overlay with later changes.
DISKS: Final = ("disk", "spare")
SPARE_DISK_SIZE: Final = "20G"
BMC_USER: Final = "fencer"
BMC_PASSWORD: Final = "password"
KERNEL_ARGUMENTS: Final = (
    "root=/dev/vda ro console=ttyS0 loglevel=4 mitigations=off no_timer_check tsc=reliable "
    "norandmaps init_on_alloc=0 kvm.halt_poll_ns=0 cryptomgr.notests"
)
# The address of the NVMe disk of `reboot_with_iommu`. Its root port is the only bridge.
NVME_ADDRESS: Final = "0000:01:00.0"
NVME_BYTES: Final = 16 << 20
SSH_OPTIONS: Final = (
    *("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"),
    *("BatchMode=yes", "ConnectTimeout=60", "ServerAliveInterval=20"),
    *("KexAlgorithms=curve25519-sha256", "ControlMaster=auto", "ControlPersist=3600"),
)
INTERFACES: Final = """\
auto lo
iface lo inet loopback

auto br0
iface br0 inet static
    bridge_ports enp0s3
    bridge_hw enp0s3
    bridge_fd 0
    address {address}/24
    gateway {gateway}
"""
# The power switch, with the interface of ipmi_sim's chassis_control.
CHASSIS: Final = """\
#!/bin/sh
is_on() {{ pgrep --pidfile /run/{name}.pid >/dev/null 2>&1; }}
case "$*" in
"get power") is_on && echo power:1 || echo power:0 ;;
"set power 0") while is_on; do pkill -KILL --pidfile /run/{name}.pid; sleep 0.1; done ;;
"set power 1"*) shift 3; is_on || LD_PRELOAD={pool}/slow_clock.so {qemu} "$@" ;;
*) exit 1 ;;
esac
"""
BMC_NETWORK: Final = """\
name "{name}"
set_working_mc 0x20
startlan 1
    addr {address} 623
    priv_limit admin
    allowed_auths_admin md5
    guid a123456789abcdefa123456789abcdef
endlan
chassis_control "{directory}/chassis"
user 2 true "{user}" "{password}" admin 10 md5
"""
BMC_CONTROLLER: Final = """\
mc_setbmc 0x20
mc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02
mc_enable 0x20
"""
EVIDENCE: Final = """\
journalctl --no-pager --quiet --output=short-monotonic --after-cursor={cursor} |
    grep -v -e 'apparmor="STATUS"' -e 'kernel: .*vnet' | tail -n 100 | cut -c -500
journalctl --no-pager --quiet --output=cat --after-cursor={cursor} --dmesg --grep=DENIED | tail -n 20
for log in $(ls -t /var/log/libvirt/qemu/*.log | head -n 2); do grep -v '^-' "$log" | tail -n 8; done
cat /etc/apparmor.d/libvirt/*.files
"""


class Server:
    """The server `sN` of a pool. Its `directory` has its disks and the log of its serial port."""

    def __init__(self, native: NativeMachine, number: int) -> None:
        self.name = f"s{number}"
        self.address = f"{native.subnet}.1{number}"
        self.bmc_address = f"{native.subnet}.2{number}"
        self.directory = native.directory / self.name
        self.nvme_file = self.directory / "nvme.raw"
        self._native, self._number = native, number
        self._inside = POOL / self.name
        self._key = native.directory / "key"

    @contextmanager
    def creating_disks(self, image: Path) -> Iterator[Path]:
        """Create the server's disks, and yield its root file system for further installations."""
        self.directory.mkdir(exist_ok=True)
        run("cp", "--sparse=always", "--reflink=auto", str(image / "disk.raw"), str(self.directory))
        run("truncate", f"--size={SPARE_DISK_SIZE}", str(self.directory / "spare.raw"))
        files = {
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n{self.address} {self.name}\n",
            "etc/machine-id": f"{secrets.token_hex(16)}\n",
            "etc/iscsi/initiatorname.iscsi": f"InitiatorName=iqn.2026-12.example.servers:{self.name}\n",
            "etc/network/interfaces": INTERFACES.format(
                address=self.address, gateway=self._native.address
            ),
            "root/.ssh/authorized_keys": self._key.with_suffix(".pub").read_text(),
        }
        with mounted_disk(self.directory / "disk.raw") as root:
            write_files(root, files)
            yield root

    def restore(self) -> None:
        """Connect the server to a newly started container, and start it from its checkpoint.

        A server without a checkpoint boots.
        """
        for disk in DISKS:
            overlay = str(self.directory / f"{disk}.qcow2")
            run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", f"{disk}.raw", overlay)
        (self.directory / "serial.log").write_bytes(b"")
        self._connect()
        has_memory = (self.directory / "memory").exists()
        self.power_on(f"-incoming file:{self._inside}/memory" if has_memory else "")

    def _connect(self) -> None:
        """Connect the server's NICs, and start its BMC."""
        files = {
            "chassis": CHASSIS.format(name=self.name, pool=POOL, qemu=shlex.join(self._qemu())),
            "bmc.emu": BMC_CONTROLLER,
            "bmc.conf": BMC_NETWORK.format(
                name=self.name,
                address=self.bmc_address,
                directory=self._inside,
                user=BMC_USER,
                password=BMC_PASSWORD,
            ),
        }
        write_files(self.directory, files)
        self._native.run(f"""
            for bridge in lan spare; do
                ip tuntap add {self.name}-$bridge mode tap
                ip link set {self.name}-$bridge up master $bridge
            done
            ip address add {self.bmc_address}/24 dev lan
            cd {self._inside}
            setsid ipmi_sim -n -c bmc.conf -f bmc.emu -s /run >bmc.log 2>&1 &""")

    def _qemu(self) -> list[str]:
        name, inside = self.name, self._inside
        argv = [
            *(EMULATOR, "-name", name, "-nodefaults", "-display", "none"),
            *("-uuid", f"5e57e500-0000-4000-8000-00000000000{self._number}"),
            *("-machine", "q35", "-accel", "tcg,tb-size=1024", "-m", "3G", "-smp", "2,cores=2"),
            *("-cpu", "EPYC,+svm,+npt,+vgif,check=off", "-append", KERNEL_ARGUMENTS),
            *("-kernel", f"{IMAGE}/vmlinuz", "-initrd", f"{IMAGE}/initrd.img"),
            *("-device", "virtio-rng,addr=7", "-device", "i6300esb,addr=8"),
            *("-device", "ipmi-bmc-sim,id=bmc", "-device", "isa-ipmi-kcs,bmc=bmc"),
            *("-chardev", f"file,id=log,path={inside}/serial.log,append=on"),
            *("-serial", "chardev:log", "-qmp", f"unix:{inside}/qmp,server=on,wait=off"),
            *("-D", f"{inside}/qemu.log", "-d", "cpu_reset"),
            *("-pidfile", f"/run/{name}.pid", "-daemonize"),
        ]
        for index, (bridge, disk) in enumerate(zip(("lan", "spare"), DISKS, strict=True)):
            mac = f"52:54:00:78:0{index}:0{self._number}"
            argv += [
                *("-netdev", f"tap,id={bridge},ifname={name}-{bridge},script=no,downscript=no"),
                *("-device", f"virtio-net,netdev={bridge},addr={3 + index},romfile=,mac={mac}"),
                *("-drive", f"if=none,id={disk},file={inside}/{disk}.qcow2,cache=unsafe"),
                *("-device", f"virtio-blk,drive={disk},addr={5 + index}"),
            ]
        return argv

    @property
    def is_on(self) -> bool:
        """Whether the server has power. A paused server has."""
        return bool(self._native.run(f"pgrep --pidfile /run/{self.name}.pid || true"))

    def power_on(self, qemu_options: str = "") -> None:
        """Boot the server, or let it continue after `pause`. Do not wait for the boot."""
        self._native.run(f"{self._inside}/chassis set power 1 {qemu_options}")
        until(
            lambda: self.monitor("query-status")["status"] != "inmigrate",
            what=f"{self.name} has loaded its memory",
        )
        self.monitor("cont")

    def reboot_with_iommu(self, content: bytes) -> None:
        """Reset the server, and add an IOMMU and an NVMe disk. Do not wait for the boot.

        The disk begins with `content`, and its serial number is the server's name. The hardware
        lasts until the next power cut, and cannot be part of a checkpoint.
        """
        self.run("sync")
        self.cut_power()
        self.nvme_file.write_bytes(content.ljust(NVME_BYTES, b"\0"))
        options = (
            # With iommu=pt, only the devices of guests pay for the emulated translation.
            *("-append", f"{KERNEL_ARGUMENTS} intel_iommu=on iommu=pt"),
            *("-device", "intel-iommu,intremap=on,caching-mode=on"),
            *("-device", "pcie-root-port,id=port1,chassis=1,addr=9"),
            *("-drive", f"if=none,id=nvme,format=raw,file={self._inside}/nvme.raw,cache=unsafe"),
            *("-device", f"nvme,bus=port1,serial={self.name},drive=nvme"),
        )
        self.power_on(shlex.join(options))

    def cut_power(self) -> None:
        """Switch the server off without warning."""
        self._native.run(f"{self._inside}/chassis set power 0")
        self.disconnect_ssh()

    def pause(self) -> None:
        """Stop the server's CPUs and clocks."""
        self.disconnect_ssh()
        self.monitor("stop")

    def save(self) -> None:
        """Make the current memory and disks the server's checkpoint, and end its QEMU."""
        self.pause()
        self.monitor("migrate-set-parameters", **{"max-bandwidth": 1 << 40})
        self.monitor("migrate", uri=f"file:{self._inside}/memory")
        until(
            lambda: self.monitor("query-migrate")["status"] == "completed",
            what=f"the memory of {self.name} is saved",
            timeout_s=COMMAND_TIMEOUT_S,
        )
        self.cut_power()
        for overlay in self.directory.glob("*.qcow2"):
            run("qemu-img", "commit", "-d", "-t", "unsafe", str(overlay))

    def monitor(self, command: str, **arguments: object) -> Any:
        """Run a QMP command, and return its result."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(MONITOR_TIMEOUT_S)
            connection.connect(str(self.directory / "qmp"))
            with connection.makefile("rb") as lines:
                responses = (x for x in map(json.loads, lines) if x.keys() & {"return", "error"})
                connection.sendall(b'{"execute": "qmp_capabilities"}')
                next(responses)
                connection.sendall(
                    json.dumps({"execute": command, "arguments": arguments}).encode()
                )
                response = next(responses)
        if "error" in response:
            raise LabFailed(f"{self.name}: {command}: {response['error']}")
        return response["return"]

    def ssh(self, *options: str) -> list[str]:
        """Return the command line that logs in as root."""
        settings = (*SSH_OPTIONS, f"ControlPath={self.directory}/ssh")
        argv = ["ssh", "-F", "none", "-i", str(self._key), *(f"-o{each}" for each in settings)]
        return [*argv, *options, f"root@{self.address}"]

    def disconnect_ssh(self) -> None:
        """Close the shared SSH connection, which would hang after a reset of the server."""
        subprocess.run(self.ssh("-O", "exit"), capture_output=True, check=False)

    def run(self, script: str, *, stdin: bytes = b"", timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Run a shell script as root, and return its standard output.

        Raises:
            LabFailed: the script or the connection failed.
        """
        return run_script([*self.ssh(), f"set -e; {script}"], stdin=stdin, timeout_s=timeout_s)

    def wait_for_boot(self) -> str:
        """Wait until the server accepts logins, and return its boot ID."""

        def boot_id() -> str:
            try:
                return self.run("cat /proc/sys/kernel/random/boot_id")
            except LabFailed:
                assert self.is_on, f"{self.name} is off: see the logs in {self.directory}"
                return ""

        return until(
            boot_id, what=f"{self.name} has booted", timeout_s=BOOT_TIMEOUT_S, interval_min_s=3
        )

    def serial_output(self) -> str:
        """Return the output of the serial port since the last `restore`."""
        return (self.directory / "serial.log").read_text(errors="replace")

    def journal_cursor(self) -> str:
        """Return the position of the end of the journal."""
        return self.run("journalctl --quiet --lines=0 --show-cursor").split()[-1]

    def evidence(self, cursor: str) -> str:
        """Return the journal and AppArmor's denials after `cursor`, and libvirt's logs and profiles.

        AppArmor does not log the denials of explicit `deny` rules. The result ends with the serial
        output and the emulator's log, which are the only traces of a panic or a reset.
        """
        script = EVIDENCE.format(cursor=shlex.quote(cursor))
        try:
            logs = self.run(f"set +e; exec 2>&1; {script} true", timeout_s=MONITOR_TIMEOUT_S * 2)
        except (LabFailed, subprocess.TimeoutExpired) as error:
            logs = str(error)
        emulator = (self.directory / "qemu.log").read_text(errors="replace")
        return f"{logs}\n{self.serial_output()[-12_000:]}\n{emulator[-8000:]}"
