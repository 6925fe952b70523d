"""A SAN and its hosts, each a `LinuxMachine`. The SAN is LIO, the iSCSI target of Linux.

Each host reaches the target over two networks, and must authenticate with CHAP. The hosts have the
packages and drivers for a SAN, but no iSCSI session.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.lab.hosts import default_cache
from tests.support.failure_logs import (
    registered_logs,
    tails_of,
)
from tests.support.linux.machine import LinuxMachine, package_layer
from tests.support.linux.network import STORAGE_NETWORKS, private_networks

PACKAGES: Final = ("lvm2", "open-iscsi", "multipath-tools", "sg3-utils")
TARGET_IQN: Final = "iqn.2026-12.example.san:store"
CHAP_USER: Final = "vmpool"
CHAP_PASSWORD: Final = "password-of-the-lab"
_TARGET_NUMBER: Final = 100
PORTALS: Final = tuple(network.address(_TARGET_NUMBER) for network in STORAGE_NETWORKS)
# The directory with LIO's configuration on the target.
LIO: Final = "/sys/kernel/config/target"
PORTAL_GROUP: Final = f"{LIO}/iscsi/{TARGET_IQN}/tpgt_1"
_SERIAL: Final = "5a0e1d7c-9b1f-4f5e-8e77-0a1b2c3d4e5f"

# systemd starts these daemons on a real host. sd_mod is not loaded, as on a host without SCSI disks.
_HOST_SERVICES: Final = """\
modprobe -a sg iscsi_tcp dm-mod dm-multipath dm-service-time dm-round-robin
mkdir -p /etc/multipath /run/lock/iscsi
echo InitiatorName={initiator} >/etc/iscsi/initiatorname.iscsi
setsid iscsid --foreground >/var/log/iscsid.log 2>&1 &
setsid multipathd -d -s >/var/log/multipathd.log 2>&1 &
"""


def initiator_name(host: LinuxMachine) -> str:
    """Return a host's iSCSI name, which the target admits."""
    return f"iqn.2026-12.example.{host.name}:initiator"


def scsi_id(lun: int) -> str:
    """Return the SCSI ID that LIO derives from the serial number of a LUN."""
    return "36001405" + _serial(lun).replace("-", "")[:25]


def _serial(lun: int) -> str:
    return f"{lun:x}{_SERIAL[1:]}"


@dataclass(frozen=True, slots=True, kw_only=True)
class San:
    """A running SAN. `luns` are the files with the content of LUN 0, 1 and so on."""

    target: LinuxMachine
    hosts: tuple[LinuxMachine, ...]
    luns: tuple[Path, ...]

    def boot(self, machine: LinuxMachine) -> None:
        """Power a machine on, and start its storage services."""
        machine.power_on()
        self.start_services(machine)

    def start_services(self, machine: LinuxMachine) -> None:
        """Wait until a machine has booted, and start its storage services."""
        machine.wait_until_up()
        if machine is self.target:
            machine.check(self._target_script())
        else:
            machine.check(_HOST_SERVICES.format(initiator=initiator_name(machine)))

    def _target_script(self) -> str:
        """Return the script that exports the LUNs.

        LIO saves reservations with APTPL to a file, but only targetcli loads that file. A power
        failure of the target therefore removes all keys.
        """
        lines = [
            "mkdir -p /etc/target/pr",
            "modprobe -a target_core_mod target_core_iblock iscsi_target_mod",
            "mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config",
            "mkdir -p " + " ".join(f"{PORTAL_GROUP}/np/{portal}:3260" for portal in PORTALS),
            f"echo 1 >{PORTAL_GROUP}/attrib/authentication",
        ]
        access_lists = [f"{PORTAL_GROUP}/acls/{initiator_name(host)}" for host in self.hosts]
        for number in range(len(self.luns)):
            store, lun = f"{LIO}/core/iblock_0/lun{number}", f"{PORTAL_GROUP}/lun/lun_{number}"
            mappings = [f"{access}/lun_{number}" for access in access_lists]
            lines += [
                f"mkdir -p {store} {lun} {' '.join(mappings)}",
                f"echo udev_path=/dev/ubd{chr(ord('b') + number)} >{store}/control",
                f"echo {_serial(number)} >{store}/wwn/vpd_unit_serial",
                f"echo 1 >{store}/enable",
                f"ln -s {store} {lun}/store",
                *(f"ln -s {lun} {mapping}/lun" for mapping in mappings),
            ]
        for access in access_lists:
            lines.append(f"echo -n {CHAP_USER} >{access}/auth/userid")
            lines.append(f"echo -n {CHAP_PASSWORD} >{access}/auth/password")
        return "\n".join((*lines, f"echo 1 >{PORTAL_GROUP}/enable"))


@contextmanager
def running_san(
    directory: Path,
    *,
    hosts: int = 2,
    lun_sizes: tuple[int, ...] = (4 << 30,),
    packages: tuple[str, ...] = (),
) -> Iterator[San]:
    """Yield a SAN with empty LUNs of these sizes in bytes, and hosts named host1, host2 and so on.

    The block runs inside `private_networks`. All machines have the additional `packages`.

    Raises:
        LinuxUnavailable: A required package or tool is not available.
    """
    layer = package_layer(default_cache(), (*PACKAGES, *packages))
    directory.mkdir(parents=True, exist_ok=True)
    luns = tuple(directory / f"lun{number}.img" for number in range(len(lun_sizes)))
    for lun, size in zip(luns, lun_sizes, strict=True):
        with lun.open("wb") as file:
            file.truncate(size)
    with private_networks(), ExitStack() as stack:
        san = San(
            target=LinuxMachine(directory, "san", _TARGET_NUMBER, layer=layer, disks=luns),
            hosts=tuple(
                LinuxMachine(directory, f"host{n}", n, layer=layer) for n in range(1, hosts + 1)
            ),
            luns=luns,
        )
        machines = (san.target, *san.hosts)

        def read_logs() -> str:
            consoles = (machine.directory / "console" for machine in machines)
            return tails_of([*consoles, *sorted(san.target.shared.glob("*.log"))])

        stack.enter_context(registered_logs(directory, read_logs))
        for machine in machines:
            stack.callback(machine.power_off)
            machine.power_on()
        with ThreadPoolExecutor(len(machines)) as threads:
            list(threads.map(san.start_services, machines))
        yield san
