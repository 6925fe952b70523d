"""`vmpool doctor`: finds faults and security risks on this machine, and suggests fixes.

Observations that depend on time or on other machines are collected first, and pure functions
interpret them. The checks do not change the machine's configuration.
"""

import asyncio
import ctypes
import os
import shutil
import socket
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from cryptography import x509

import host_agent.config
import pool_master.config
from host_agent.config import AgentConfig
from host_agent.core.incoming_migration.calls import REFUSAL
from host_agent.shell.incoming_migration.proxy import SYSTEM_URI
from host_agent.shell.machine import CLONE_ADVICE, CLONE_ERROR, is_clone
from host_agent.shell.networks.bridges import host_bridges
from host_agent.shell.qemu.processes import guest_images
from pool_master.config import MasterConfig, is_loopback
from pool_master.shell.http.join_tokens import PORT
from pool_master.shell.process.tls import configured_certificates
from shared.images.options import TLS_DIRECTORY
from shared.messaging.bus import BusUnavailable
from shared.process.config import ConfigError
from shared.process.programs import run_for_error
from shared.protocol.messages import HostNetwork
from shared.schedules.time_zones import format_date, format_time
from shared.tls.certificates import (
    CA_WARNING_PERIOD,
    SERVER_WARNING_PERIOD_MAX,
    missing_extensions_in_pem,
)
from shared.tls.key_pairs import read_chain, read_chain_as_pem
from vmpool.machine.config.machine_files import ETC, LOCAL, NATS_STORE, ROOT, Identity
from vmpool.machine.config.nats_config import CLIENT_PORT
from vmpool.machine.config.plan import DeployError, parse_plan
from vmpool.machine.doctor.admin_certificate import check_admin_certificate
from vmpool.machine.doctor.consoles import check_consoles
from vmpool.machine.doctor.disks import check_disks
from vmpool.machine.doctor.file_systems import check_file_systems
from vmpool.machine.doctor.findings import Finding
from vmpool.machine.doctor.firewall import forwards_guest_frames
from vmpool.machine.doctor.frame_filter import check_frame_filter
from vmpool.machine.doctor.host_facts import check_host_facts
from vmpool.machine.doctor.host_state import check_host_state
from vmpool.machine.doctor.local_master import (
    MACHINE_UNIT,
    MASTER_UNIT,
    check_api_port,
    check_event_log,
    check_log_space,
    check_periodic_jobs,
    nats_connection,
)
from vmpool.machine.doctor.luns import check_lun_packages
from vmpool.machine.doctor.passwords import check_passwords
from vmpool.machine.doctor.pci import check_iommu
from vmpool.machine.doctor.pool_state import check_pool
from vmpool.machine.doctor.qemu import (
    check_grub,
    check_guest_confinement,
    check_host_uuid,
    check_qemu_access,
    check_secure_boot_certificates,
)
from vmpool.machine.joining.client import is_removed
from vmpool.machine.joining.messages import API_PORT
from vmpool.machine.system.services import NATS
from vmpool.machine.system.storage import why_unusable

CONFIG_DIRECTORY: Final = ROOT / ETC
CONNECT_TIMEOUT_S: Final = 3.0
COMMAND_TIMEOUT_S: Final = 20.0
FREE_SPACE_FRACTION_MIN: Final = 0.1
# The result of adjtimex (TIME_ERROR) if the clock is not synchronized.
CLOCK_UNSYNCHRONIZED: Final = 5
# The mount options that shared storage needs, with their statvfs flags.
_SAFE_MOUNT: Final = {"nosymfollow": 0x2000, "nodev": os.ST_NODEV}


def examine(directory: Path = CONFIG_DIRECTORY) -> list[Finding]:
    """Run all checks that apply to this machine concurrently, and return the findings.

    The findings are in the order in which they should be fixed. `directory` contains the machine's
    configuration. If the machine is a clone, has been revoked or has an invalid plan, that is the
    only finding.
    """
    agent, master, found = _load_configurations(directory)
    if (agent or master) and is_clone():
        return [Finding("error", CLONE_ERROR, CLONE_ADVICE)]
    if invalid := [*_check_plan(directory / "plan.json")]:
        return invalid
    if (agent or master) and (removed := [*_check_membership(directory / "plan.json")]):
        return removed  # Any other problem would be a consequence of this one.
    checks: list[Callable[[], Iterable[Finding]]] = [check_clock, check_disks]
    if either := agent or master:
        config = either
        checks += [
            lambda: _check_certificates(config, datetime.now(UTC)),
            lambda: _check_master_ports(config.nats_urls),
            lambda: _check_nats_login(config),
            lambda: check_log_redundancy(directory / "plan.json"),
            lambda: check_periodic_jobs(ROOT / LOCAL, MACHINE_UNIT),
        ]
    if agent:
        checks += _host_checks(agent, directory)
    if agent and not master:
        checks.append(lambda: check_api_port(API_PORT, MACHINE_UNIT))
    if master:
        master_config, nats = master, directory / "nats.conf"
        checks += [
            lambda: check_api_encryption(master_config),
            lambda: check_nats_encryption(nats.read_text() if nats.exists() else ""),
            lambda: check_log_space(master_config.data_dir, f"/{NATS_STORE}"),
            lambda: check_event_log(master_config),
            lambda: check_periodic_jobs(Path(master_config.data_dir), MASTER_UNIT),
            lambda: check_api_port(
                master_config.listen_address[1], MASTER_UNIT, has_tls=master_config.uses_tls
            ),
            lambda: check_pool(directory, agent.host_uuid if agent else ""),
            lambda: check_passwords(master_config.user, master_config.password_file),
        ]
    with ThreadPoolExecutor(len(checks)) as pool:
        found += chain.from_iterable(pool.map(lambda check: list(check()), checks))
    # Both the host and the pool may name an SR's directory.
    return [*dict.fromkeys(found)]


def _host_checks(host: AgentConfig, directory: Path) -> list[Callable[[], Iterable[Finding]]]:
    """Return the checks for a machine that runs guests."""
    return [
        lambda: check_host_facts(host),
        lambda: _check_guest_networks(host),
        lambda: check_agent_encryption(host),
        lambda: _check_libvirt(host.hypervisor_uri),
        lambda: check_host_uuid(host.hypervisor_uri, host.host_uuid),
        lambda: check_migration_endpoint(host.migrate_uri, _virsh),
        _check_migration_firewall,
        lambda: check_consoles(host.hypervisor_uri),
        lambda: check_frame_filter(host),
        lambda: check_required_tools(host.hypervisor_uri),
        lambda: check_lun_packages(host.hypervisor_uri),
        lambda: check_grub(host.hypervisor_uri),
        lambda: check_secure_boot_certificates(host.hypervisor_uri),
        lambda: check_guest_confinement(host.hypervisor_uri),
        lambda: check_iommu(host.hypervisor_uri),
        lambda: _check_storage(host, directory / "plan.json"),
        lambda: check_qemu_access(
            host.hypervisor_uri, [*filter(None, [host.iso_directory]), TLS_DIRECTORY]
        ),
        lambda: _check_shared_directories(host),
        lambda: check_file_systems(
            filter(None, [host.storage_directory, *(str(x.parent) for x in guest_images())])
        ),
    ]


def _load_configurations(
    directory: Path,
) -> tuple[AgentConfig | None, MasterConfig | None, list[Finding]]:
    """Return the agent's and the master's configuration (or None), and any load error.

    Loading stops at the first error. A directory with neither file is reported as an error too.
    """
    agent, master, found = None, None, []
    try:
        if (directory / "agent.toml").exists():
            agent = host_agent.config.load_config(directory / "agent.toml")
        if (directory / "master.toml").exists():
            master = pool_master.config.load_config(directory / "master.toml")
    except ConfigError as error:
        found.append(
            Finding("error", f"configuration: {error}", f"correct the file in {directory}")
        )
    if not (agent or master or found):
        advice = "create a pool with `vmpool pool init`, or join one with `vmpool pool join TOKEN`"
        found.append(
            Finding(
                "error",
                f"this machine is not in a pool: {directory} contains no configuration",
                advice,
            )
        )
    return agent, master, found


def _check_plan(plan_file: Path) -> Iterator[Finding]:
    """Report a plan file that is invalid, or has an unsupported format."""
    try:
        if plan_file.exists():
            parse_plan(plan_file.read_bytes())
    except DeployError as error:
        yield Finding("error", str(error), "see docs/how-to/runbook/upgrade.md")


def _check_membership(plan_file: Path) -> Iterator[Finding]:
    """Report that the pool has revoked this machine."""
    if not plan_file.exists():
        return
    plan = parse_plan(plan_file.read_bytes())
    if is_removed(plan, Identity.load(ROOT)):
        yield Finding(
            "error",
            f"this machine was removed from the pool {plan.pool}: its keys are revoked",
            "run `apt-get purge vmpool`; the machine can then join a pool again",
        )


# --- Security risks that follow from the configuration


def check_agent_encryption(config: AgentConfig) -> Iterator[Finding]:
    """Report NATS, peer and migration traffic of the agent that does not use TLS.

    NATS and peer traffic on loopback addresses is exempt.
    """
    plain = [
        url
        for url in config.nats_urls
        if urlsplit(url).scheme != "tls" and not is_loopback(urlsplit(url).hostname or "")
    ]
    if plain and not config.tls_ca_file:
        yield Finding(
            "warning",
            f"messages to {', '.join(plain)} are not encrypted",
            "install certificates for the nats-servers, and set tls:// URLs and tls_ca_file in "
            "agent.toml",
        )
    if not config.tls_certificate and not is_loopback(config.peer_listen):
        yield Finding(
            "warning",
            "lease queries between hosts are not authenticated, so an attacker can impersonate a host",
            "set tls_certificate, tls_key and tls_ca_file in agent.toml, on all hosts",
        )
    if config.migrate_uri and not config.migrate_tls:
        yield Finding(
            "warning",
            "guest memory is not encrypted during migration",
            "install certificates in /etc/pki/qemu on all hosts, then set migrate_tls = true in "
            "agent.toml",
        )


def check_api_encryption(config: MasterConfig) -> Iterator[Finding]:
    """Report a master that serves the API without TLS on an address other than loopback."""
    host, port = config.listen_address
    if not config.uses_tls and not is_loopback(host):
        yield Finding(
            "warning",
            f"the API on {host}:{port} is not encrypted: passwords can be intercepted",
            'set tls = "auto" in master.toml',
        )


def check_nats_encryption(config: str) -> Iterator[Finding]:
    """Report a nats.conf text that allows clients without TLS. An empty text is ignored."""
    if config and ("\ntls {" not in config or "allow_non_tls: true" in config):
        yield Finding(
            "warning",
            "this machine's nats-server accepts connections that are not encrypted",
            "restore the nats.conf that vmpool generated",
        )


def _check_certificates(config: AgentConfig | MasterConfig, now: datetime) -> Iterator[Finding]:
    file = config.tls_certificate
    if isinstance(config, MasterConfig):
        default, admin = configured_certificates(config)
        if default and admin:
            file = str(default.certificate)
            yield check_admin_certificate(admin, config.listen_address, now)
    yield from check_certificate(file, now)
    yield from check_ca_certificate(config.tls_ca_file, now)


def check_certificate(file: str, now: datetime) -> Iterator[Finding]:
    """Report when a certificate expires, and whether it is unreadable or lacks extensions.

    `file` is the path of the PEM certificate. Nothing is reported for "". Expiry within
    SERVER_WARNING_PERIOD_MAX is a fault.
    """
    if not file:
        return
    try:
        pem = read_chain_as_pem(Path(file)).encode()
        missing, end = (
            missing_extensions_in_pem(pem),
            x509.load_pem_x509_certificate(pem).not_valid_after_utc,
        )
    except (OSError, ValueError) as error:
        yield Finding("error", f"certificate: {error}", f"restore {file}, or join the pool again")
        return
    if missing:
        rejection = (
            f"clients with Python 3.13 or newer reject the certificate, because it lacks {missing}"
        )
        yield Finding("error", rejection, f"reissue {file} with the missing extensions")
    expires_soon = end - now < SERVER_WARNING_PERIOD_MAX
    advice = "the machine service should have renewed it: check `journalctl -u vmpool-machine`"
    text = f"the certificate {'expired' if end < now else 'expires'} on {format_date(end)}"
    yield Finding("error", text, advice) if expires_soon else Finding("ok", text)


def check_ca_certificate(file: str, now: datetime) -> Iterator[Finding]:
    """Report a CA certificate that is unreadable, or expires within CA_WARNING_PERIOD.

    If the PEM `file` has several certificates, the latest expiry counts. Nothing is reported for
    "".
    """
    if not file:
        return
    try:
        certificates = read_chain(Path(file))
    except (OSError, ValueError) as error:
        yield Finding("error", f"CA certificate: {error}", f"restore {file}")
        return
    end = max(each.not_valid_after_utc for each in certificates)
    if end - now < CA_WARNING_PERIOD:
        text = f"the CA certificate {'expired' if end < now else 'expires'} on {format_date(end)}"
        advice = "check `journalctl -u vmpool-machine` here and on the masters, which renew it"
        yield Finding("error", text, advice)


def check_log_redundancy(file: Path) -> Iterator[Finding]:
    """Report whether one failure would stop the pool, according to the plan in `file`.

    A pool that still has its arbiter gets an "ok" finding with advice, and a replicated pool that
    lacks a master gets an "error" one. Nothing is reported otherwise, or if the file is missing.
    """
    try:
        plan = parse_plan(file.read_bytes())
    except FileNotFoundError:
        return
    if plan.arbiter and not plan.lacks_masters:
        advice = (
            "wait a few minutes; if this persists, check `journalctl -u vmpool-machine` on "
            f"{plan.arbiter}"
        )
        text = (
            "the event log is being replicated to the new masters: until then, the pool "
            f"stops if {plan.arbiter} fails"
        )
        yield Finding("ok", text, advice)
    elif plan.arbiter:
        advice = (
            "join machines until there are three masters; the third can be a small "
            "tiebreaker: `vmpool pool join --no-guests`"
        )
        yield Finding(
            "ok", f"the event log has one replica: the pool stops if {plan.arbiter} fails", advice
        )
    elif plan.replicas > 1 and plan.lacks_masters:
        advice = "bring the machine back, or join another machine to replace it"
        yield Finding("error", "a master is missing: the pool stops if another fails", advice)


# --- This machine and its connections


def check_clock() -> Iterator[Finding]:
    """Report whether the kernel considers its clock synchronized."""
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))
    if state < 0:
        text = "the state of the clock is unknown, because this process may not read it"
        yield Finding("warning", text, "in a container, run `timedatectl` on the container's host")
    elif state != CLOCK_UNSYNCHRONIZED:
        yield Finding("ok", "the clock is synchronized")
    else:
        now = format_time(datetime.now(UTC), seconds=True)
        advice = (
            "install chrony or enable systemd-timesyncd: certificates and event timestamps "
            "depend on the clock"
        )
        yield Finding("error", f"the clock is not synchronized; it shows {now}", advice)


def _check_guest_networks(host: AgentConfig) -> list[Finding]:
    """Check the running guests and the bridges. A good bridge is no proof that guests are in it."""
    faults = [*check_host_state(Path(host.data_dir))] if host.hypervisor_uri == SYSTEM_URI else []
    return faults + [x for x in check_networks(host_bridges()) if not (faults and x.level == "ok")]


def check_networks(
    bridges: Iterable[HostNetwork], forwards: Callable[[str, str], bool] = forwards_guest_frames
) -> Iterator[Finding]:
    """Report whether this host has a bridge with an uplink, and whether VM traffic passes it.

    `forwards(bridge, device)` tests whether a VM's frame leaves through the uplink.
    """
    with_uplink = [each for each in bridges if each.device]
    for each in with_uplink:
        route = f"{each.bridge} ({each.device})"
        if not each.has_carrier:
            advice = "check the cable and the switch port, and that `ip link` shows it as up"
            yield Finding("error", f"the uplink of {route} has no carrier", advice)
        elif forwards(each.bridge, each.device):
            yield Finding("ok", f"VMs on this host reach the network through {route}")
        else:
            advice = (
                "find the rule with `nft list ruleset`, and add a rule before it that accepts "
                f"traffic within {each.bridge}"
            )
            yield Finding("error", f"this machine's firewall drops VM traffic on {route}", advice)
    if not with_uplink:
        advice = "run `vmpool network bridge` to connect them to this machine's network"
        yield Finding(
            "error", "VMs on this host reach no external network: no bridge has an uplink", advice
        )


def _check_libvirt(uri: str) -> Iterator[Finding]:
    if not uri.startswith("qemu"):
        return
    if why := _virsh(uri, "version"):
        yield Finding(
            "error",
            f"libvirt: {why}",
            "run `systemctl restart libvirtd`, then check its service log",
        )
    else:
        yield Finding("ok", f"libvirt responds on {uri}")


def check_migration_endpoint(uri: str, virsh: Callable[[str, str], str]) -> Iterator[Finding]:
    """Report whether the migration URI is reachable, and rejects administrative calls.

    The check tries to list the domains, which the agent's migration proxy rejects and libvirt
    itself would allow. `virsh(uri, command)` returns the error message, or "" on success. Only
    qemu+tls and qemu+tcp URIs are checked.
    """
    if urlsplit(uri).scheme not in {"qemu+tls", "qemu+tcp"}:
        return
    why = virsh(uri, "list")
    if not why:
        yield Finding(
            "warning",
            f"any client that connects to {uri} with any key of the pool has full control of this host",
            "run `systemctl disable --now libvirtd-tls.socket libvirtd-tcp.socket`, then restart "
            "libvirtd and vmpool-agent",
        )
    elif REFUSAL in why:
        yield Finding(
            "ok", "other hosts can migrate guests to this host, and have no other access to libvirt"
        )
    else:
        advice = (
            "check `journalctl -u vmpool-agent`, and open the port in the firewalls between "
            "the hosts"
        )
        yield Finding("error", f"libvirt: no guest can migrate to this host: {why}", advice)


def check_required_tools(uri: str) -> Iterator[Finding]:
    """Report missing tools that QEMU guests need, if `uri` is a QEMU URI."""
    if not uri.startswith("qemu"):
        return
    for name, package, consequence in (
        ("qemu-img", "qemu-utils", "disks cannot be created or copied"),
        (
            "swtpm_setup",
            "swtpm-tools",
            "VMs on this host cannot have a TPM, which Windows 11 requires",
        ),
    ):
        if shutil.which(name) is None:
            advice = f"run `apt-get install {package}`, then restart vmpool-agent"
            yield Finding("error", f"{name} is not installed: {consequence}", advice)


def _check_migration_firewall() -> Iterator[Finding]:
    """Report that nftables, which protects the ports of incoming migrations, is missing."""
    if shutil.which("nft") is None:
        yield Finding(
            "warning",
            "during an incoming migration, every machine of the pool can access the guest's "
            "memory and the disks that migrate with it",
            "run `apt-get install nftables`, then restart vmpool-agent",
        )


def check_mount_options(directory: str, flags: int) -> Iterator[Finding]:
    """Report a shared directory that is mounted without `nosymfollow` or `nodev`.

    Without these options, another writer could redirect this host to a local file or device.
    `flags` are the mount's statvfs flags.
    """
    missing = [name for name, flag in _SAFE_MOUNT.items() if not flags & flag]
    if missing:
        options = ",".join(missing)
        yield Finding(
            "warning",
            f"any user who can write to {directory} can replace a disk with a symbolic link or a "
            "device just as a host opens it",
            f"add {options} to its mount options in /etc/fstab, then run `mount -o "
            f"remount,{options} {directory}`",
        )


def _check_shared_directories(config: AgentConfig) -> Iterator[Finding]:
    shared = (config.storage_directory, config.iso_directory)
    for directory in shared if config.storage_shared else ():
        if directory and os.path.isdir(directory):
            yield from check_mount_options(directory, os.statvfs(directory).f_flag)


def _virsh(uri: str, command: str) -> str:
    """Run a virsh command, and return its error message, or "" if it succeeds."""
    return run_for_error(["virsh", "--connect", uri, command], timeout_s=COMMAND_TIMEOUT_S)


def _check_storage(config: AgentConfig, plan: Path) -> Iterator[Finding]:
    """Report whether the host's storage directory is usable and has enough free space.

    The check includes QEMU's access. Nothing is reported if no directory is configured.
    """
    if not (directory := config.storage_directory):
        return
    if found := why_unusable(directory, plan):
        yield Finding("error", f"storage: {found[0]}", found[1])
        return
    if inaccessible := [*check_qemu_access(config.hypervisor_uri, [directory])]:
        yield from inaccessible
        return
    usage = shutil.disk_usage(directory)
    text = f"storage: {usage.free >> 30} of {usage.total >> 30} GiB are free in {directory}"
    is_full = usage.free < FREE_SPACE_FRACTION_MIN * usage.total
    advice = "delete unused disks, or add space: guests are paused when the storage is full"
    yield Finding("error", text, advice) if is_full else Finding("ok", text)


def _check_master_ports(nats_urls: Iterable[str]) -> Iterator[Finding]:
    """Report whether the masters' NATS and machine service ports accept connections.

    The machine service is checked only for tls:// URLs with an address other than loopback.
    """
    for url in nats_urls:
        parts = urlsplit(url)
        host = parts.hostname or ""
        yield from _check_port(host, parts.port or CLIENT_PORT, NATS)
        if parts.scheme == "tls" and not is_loopback(host):
            yield from _check_port(host, PORT, "vmpool-machine")


def _check_port(host: str, port: int, service: str) -> Iterator[Finding]:
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        why = error.strerror or str(error)
        advice = (
            f"start {service} on that machine, and open port {port} in the firewalls between the "
            "machines; if the addresses of all masters have changed, run `vmpool pool find "
            "ADDRESS`"
        )
        yield Finding("error", f"{host}:{port} does not respond ({why}): {service}", advice)
    else:
        yield Finding("ok", f"{host}:{port} responds: {service}")


def _check_nats_login(config: AgentConfig | MasterConfig) -> Iterator[Finding]:
    async def log_in() -> None:
        async with nats_connection(config):
            pass

    try:
        asyncio.run(log_in())
    except (BusUnavailable, OSError) as error:
        advice = (
            "if the machine was revoked, remove /etc/vmpool and join again; otherwise check "
            "the service logs of the nats-servers"
        )
        yield Finding("error", f"this machine cannot log in to NATS: {error}", advice)
    else:
        yield Finding("ok", "this machine can log in to NATS")
