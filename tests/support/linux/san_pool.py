"""A pool whose hosts are the machines of a `San`, with real libvirt, QEMU and agents.

The hosts have the files and default settings of an installed pool, and no shared directory. The
only master and its nats-server run on the test machine, where they are ten times faster.
"""

import json
import re
import subprocess
import xmlrpc.client
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from shlex import join
from typing import Any, Final

import XenAPI

from deploy.lab.guest import build_guest
from deploy.lab.host_files import write_host_files
from host_agent.core.domains.xml import domain_name
from shared.process.programs import die_with_parent
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.network import Network
from tests.support.linux.san import (
    CHAP_PASSWORD,
    CHAP_USER,
    PORTALS,
    TARGET_IQN,
    San,
    running_san,
    scsi_id,
)
from tests.support.pool import MASTER_UNAVAILABLE_ERRORS, until
from tests.support.vms import vm_record
from vmpool.machine.config.machine_files import MachineLayout
from vmpool.machine.config.one_machine import (
    AGENT_SERVICE,
    MASTER_SERVICE,
    NATS_SERVER,
    PoolOnOneMachine,
)
from vmpool.machine.config.plan import Machine

SERVER: Final = "http://127.0.0.1:8080"
PASSWORD: Final = "password-of-the-pool"
WAIT_TIMEOUT_S: Final = 900.0
DISK_SIZE: Final = 64 << 20
_POLL_INTERVAL_MAX_S: Final = 0.5
# A busy host misses the default heartbeats, and the pool would then delay its merges for minutes.
_HEARTBEAT_S: Final = 3.0
_MASTER: Final = "master"
_RING_BLOCKS: Final = 16

# The loop stands in for systemd, which restarts the agent.
_HOST_SERVICES: Final = """\
mkdir -p /var/lib/vmpool/storage /var/lib/vmpool/iso
libvirtd --daemon --listen
setsid sh -c 'while :; do {agent}; sleep 1; done' >>{log} 2>&1 &
"""
# Gives a host the distribution's settings for QEMU, which then runs as its own user under AppArmor.
# Labs run swtpm as root, and leave its CA behind.
_CONFINEMENT: Final = """\
: >/etc/libvirt/qemu.conf
chgrp -R libvirt-qemu /etc/pki/qemu; chmod -R g+rX /etc/pki/qemu; chmod o+x {parents}
rm -f /var/lib/swtpm-localca/.lock*; chown -R tss /var/lib/swtpm-localca
mount -t securityfs securityfs /sys/kernel/security
apparmor_parser --skip-cache /etc/apparmor.d/usr.*libvirt*
virtlogd --daemon
"""


def wait_until[T](condition: Callable[[], T], what: str) -> T:
    """Poll `condition` until it is true, rarely enough to leave the CPU to the hosts."""
    return until(
        condition, what=what, timeout_s=WAIT_TIMEOUT_S, interval_max_s=_POLL_INTERVAL_MAX_S
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckingGuest:
    """A VM that writes numbered records to its disk, and verifies them (see guest.c)."""

    vm: str
    uuid: str
    vdi: str
    consoles: Path

    def records(self) -> list[int]:
        """Return the numbers of all completed writes on all hosts, in ascending order."""
        return sorted(map(int, re.findall(r"^record (\d+)\n", self._output(), re.M)))

    def boot_count(self) -> int:
        """Return how often the guest has booted."""
        return len(re.findall(r"^tick 1 ", self._output(), re.M))

    def secrets(self) -> list[tuple[str, str]]:
        """Return whether each boot has `sealed` or `unsealed` a secret in its TPM, and the secret."""
        return sorted(re.findall(r"^tpm: (.*) (\d+)\n", self._output(), re.M))

    def problems(self) -> list[str]:
        """Describe each wrong block and I/O error that the guest saw, and each repeated record.

        A record is repeated if the guest runs twice, or if a completed write was lost.
        """
        records = self.records()
        repeated = [f"record {x} is repeated" for x, y in pairwise(records) if x == y]
        return [*re.findall(r"^(?:wrong block|disk: ).*", self._output(), re.M), *repeated]

    def wait_until_writing(self) -> None:
        """Wait until the guest has completed two more writes."""
        before = len(self.records())
        wait_until(lambda: len(self.records()) > before + 1, f"the guest {self.uuid} writes")

    def _output(self) -> str:
        logs = self.consoles.glob(f"*/*{self.uuid}*.log")
        return "\0".join(log.read_text(errors="replace") + "\0\n" for log in logs)


@dataclass(kw_only=True)
class SanPool:
    """A running pool. The logs of its services are in the directory `shared`."""

    san: San
    files: PoolOnOneMachine
    shared: Path
    is_confined: bool = False
    _services: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    _session: str = ""

    def call(self, method: str, *parameters: Any) -> Any:
        """Call the API, and log in first if necessary. Any thread may do this.

        Raises:
            XenAPI.Failure: The call has failed.
        """
        try:
            if self._session:
                return _call(method, self._session, *parameters)
        except XenAPI.Failure as failure:
            if failure.details[0] != "SESSION_INVALID":
                raise
        self._session = _call("session.login_with_password", "root", PASSWORD)
        return _call(method, self._session, *parameters)

    def host_ref(self, host: LinuxMachine) -> str:
        """Return the reference of a host."""
        return str(self.call("host.get_by_uuid", self.files.machine(host.name).uuid))

    def is_live(self, host: LinuxMachine) -> bool:
        """Return whether the pool considers a host live."""
        metrics = self.call("host.get_metrics", self.host_ref(host))
        return bool(self.call("host_metrics.get_live", metrics))

    def has_storage_condition(self, host: LinuxMachine) -> bool:
        """Return whether a host reports a storage problem, because of which it is given no VM."""
        conditions = self.call("host.get_conditions", self.host_ref(host)).values()
        return any(x["dependency"] == "storage" for x in conditions)

    def describe_restart(self, guest: CheckingGuest) -> str:
        """Return each host's kernel messages about crashes, and the end of the guest's QEMU log.

        The consoles omit these kernel messages, and they are lost when a host is powered off.
        """
        log = f"/var/log/libvirt/qemu/{domain_name(guest.uuid)}.log"
        command = (
            f"dmesg | grep -iE 'segfault|killed|sig='; grep -E '^[0-9]{{4}}-|rror' {log} | tail"
        )
        reports = (f"{host.name}:\n{host.run(command).output}" for host in self.san.hosts)
        return "\n".join((f"the guest {guest.uuid} was restarted", *reports))

    def runs_process_of(self, host: LinuxMachine, guest: CheckingGuest) -> bool:
        """Return whether a host has a QEMU process for the guest, whatever the pool believes."""
        return host.run(f"kill -0 $(</run/libvirt/qemu/{domain_name(guest.uuid)}.pid)").code == 0

    def preemption_times(self) -> list[float]:
        """Return the duration in seconds of each preemption of a key, oldest first."""
        logs = ((self.shared / f"{host.name}.log").read_text() for host in self.san.hosts)
        entries = [json.loads(x) for log in logs for x in log.splitlines() if "key_preempted" in x]
        return [entry["took_s"] for entry in sorted(entries, key=lambda x: x["timestamp"])]

    def create_sr(self, lun: int = 0) -> str:
        """Create an iSCSI SR on a LUN, wait until all hosts use it, and return its reference."""
        config = {
            "target": PORTALS[0],
            "targetIQN": TARGET_IQN,
            "SCSIid": scsi_id(lun),
            "chapuser": CHAP_USER,
            "chappassword": CHAP_PASSWORD,
        }
        first = self.host_ref(self.san.hosts[0])
        sr = self.call("SR.create", first, config, "0", "san", "", "lvmoiscsi", "user", True, {})
        self.wait_until_attached(sr)
        return str(sr)

    def wait_until_attached(self, sr: str) -> None:
        """Wait until the SR is attached to all hosts."""

        def is_attached() -> bool:
            pbds = self.call("PBD.get_all_records").values()
            attached = [pbd for pbd in pbds if pbd["SR"] == sr and pbd["currently_attached"]]
            return len(attached) == len(self.san.hosts)

        wait_until(is_attached, "all hosts use the SR")

    def create_guest(self, name: str, sr: str, **fields: Any) -> CheckingGuest:
        """Create a halted VM with one disk in `sr`. `fields` override fields of the VM record."""
        boot = {
            "PV_kernel": str(build_guest(self.shared / "kernel")),
            "PV_args": f"vmpool.check={_RING_BLOCKS} vmpool.owner={zlib.crc32(name.encode())}",
        }
        vm = self.call("VM.create", vm_record(name, **(boot | fields)))
        vdi = self.add_disk(vm, sr)
        uuid = self.call("VM.get_uuid", vm)
        return CheckingGuest(vm=vm, uuid=uuid, vdi=vdi, consoles=self.shared / "consoles")

    def add_disk(self, vm: str, sr: str, size: int = DISK_SIZE, **sm_config: str) -> str:
        """Create a disk in `sr`, attach it to a halted VM, and return its reference."""
        number = str(len(self.call("VM.get_VBDs", vm)))
        disk = {"name_label": number, "SR": sr, "virtual_size": str(size), "type": "user"}
        options = {"sharable": False, "read_only": False, "sm_config": sm_config}
        vdi = self.call("VDI.create", disk | options | {"other_config": {}})
        drive = {"VM": vm, "VDI": vdi, "userdevice": number, "mode": "RW", "type": "Disk"}
        quality = {"qos_algorithm_type": "", "qos_algorithm_params": {}, "other_config": {}}
        self.call("VBD.create", drive | quality | {"bootable": number == "0", "empty": False})
        return str(vdi)

    def boot(self, host: LinuxMachine) -> None:
        """Power a host on again, and start its services."""
        self.san.boot(host)
        self._start_host_services(host)

    def start_service(self, name: str) -> None:
        """Start the master or its nats-server."""
        with (self.shared / f"{name}.log").open("ab") as log:
            self._services[name] = subprocess.Popen(
                self.files.command_lines(_MASTER)[name],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=die_with_parent,
            )

    def kill_service(self, name: str) -> None:
        """Kill the master or its nats-server."""
        service = self._services.pop(name)
        service.kill()
        service.wait()

    def crash_service(self, name: str, host: LinuxMachine) -> None:
        """Kill the master, its nats-server or the agent of `host`, and start it again."""
        if name == AGENT_SERVICE:
            agent = " ".join(self.files.command_lines(host.name)[AGENT_SERVICE])
            host.check(join(("pkill", "-KILL", "--exact", "--full", agent)))
        else:
            self.kill_service(name)
            self.start_service(name)
        self.wait_for_master()

    def wait_for_master(self) -> None:
        """Wait until the master answers."""

        def answers() -> bool:
            with suppress(*MASTER_UNAVAILABLE_ERRORS):
                return bool(self.call("pool.get_all"))
            return False

        wait_until(answers, "the master answers")

    def install(self, host: LinuxMachine) -> None:
        """Configure a new host, start its services, and wait until it is live."""
        member, libvirt = self.files.machine(host.name), host.directory / "libvirt"
        names = {other.name: other.address() for other in self.san.hosts}
        write_host_files(libvirt, uuid=member.uuid, address=member.address, addresses_by_name=names)
        # The lab's keepalive timeout of 4 s would abort migrations between these slow machines.
        # nft is removed because their kernel lacks its inet family, and the agent's retries would
        # take much of the CPU. These hosts therefore have no frame filter or migration firewall.
        host.check(
            f"cp -r {self.files.directory / host.name}/etc/. /etc; cp {libvirt}/hosts /etc\n"
            f"cp {libvirt}/etc/*.conf /etc/libvirt; sed -i /^keepalive_/d /etc/libvirt/qemu.conf\n"
            ": >/etc/resolv.conf; rm -f /usr/sbin/nft; sync"
        )
        self._start_host_services(host)
        self.wait_for_master()
        self.call("host.create", member.uuid, host.name, "", host.name, member.address)
        wait_until(lambda: self.is_live(host), f"{host.name} is live")

    def _start_host_services(self, host: LinuxMachine) -> None:
        if self.is_confined:
            host.check(_CONFINEMENT.format(parents=join(map(str, self.shared.parents))))
        agent = join(self.files.command_lines(host.name)[AGENT_SERVICE])
        host.check(_HOST_SERVICES.format(agent=agent, log=self.shared / f"{host.name}.log"))


def _call(method: str, *parameters: Any) -> Any:
    with xmlrpc.client.ServerProxy(SERVER, allow_none=True) as server:
        response: Any = getattr(server, method)(*parameters)
    if response["Status"] != "Success":
        raise XenAPI.Failure(response["ErrorDescription"])
    return response["Value"]


def _write_files(directory: Path, san: San) -> PoolOnOneMachine:
    """Write the configuration and keys of the master and the hosts."""
    shared, gateway = san.target.shared, Network.MANAGEMENT.gateway
    directory.mkdir()
    (directory / "password").write_text(PASSWORD)

    def layout_of(machine: Machine) -> MachineLayout:
        if machine.is_host:
            agent = {
                "accelerator": "tcg",
                "client_tls": False,
                "console_directory": str(shared / "consoles" / machine.name),
                "kernel_directory": str(shared / "kernel"),
            }
            return MachineLayout(agent=agent)
        master = {
            "listen": SERVER.removeprefix("http://"),
            **dict.fromkeys(("address", "tls_certificate", "tls_key"), ""),
            "unix_socket": "",
            "heartbeat_s": _HEARTBEAT_S,
            "password_file": str(directory / "password"),
        }
        return MachineLayout(root=str(directory / _MASTER), listen=gateway, master=master)

    machines = [Machine(name=_MASTER, address=gateway, is_host=False)]
    machines += [Machine(name=host.name, address=host.address()) for host in san.hosts]
    return PoolOnOneMachine.write(
        directory, machines, layout_of, pool="san", masters=1, shared=None
    )


@contextmanager
def running_san_pool(
    directory: Path, *, hosts: int = 2, packages: tuple[str, ...] = (), is_confined: bool = False
) -> Iterator[SanPool]:
    """Yield a pool whose hosts are live, and a SAN with two empty LUNs that no host uses yet.

    With `is_confined`, the hosts enforce libvirt's AppArmor profiles.
    """
    packages += ("apparmor",) if is_confined else ()
    with running_san(
        directory, hosts=hosts, lun_sizes=(4 << 30, 1 << 30), packages=packages
    ) as san:
        files = _write_files(directory / "pool", san)
        pool = SanPool(san=san, files=files, shared=san.target.shared, is_confined=is_confined)
        with ExitStack() as stack:
            for name in (NATS_SERVER, MASTER_SERVICE):
                pool.start_service(name)
                stack.callback(pool.kill_service, name)
            with ThreadPoolExecutor(hosts) as threads:
                list(threads.map(pool.install, san.hosts))
            yield pool
