"""The agent's configuration: one frozen value, read once, checked at the start.

Rules: the environment (`VMPOOL_AGENT_` + the key in upper case) overrides the TOML file; every key is
documented beside its default; a wrong one ends the start with one line that names it.
"""

import math
import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

from host_agent.core.domains.destinations import is_destination
from shared.process.settings import ConfigError, load_settings, setting
from shared.protocol.messages import REPORTS_PER_MESSAGE_MAX
from shared.protocol.names import is_guest_address, is_share

ENVIRONMENT_PREFIX: Final = "VMPOOL_AGENT_"
POOL_NAME: Final = re.compile(r"[A-Za-z0-9-]{1,64}")
UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
HYPERVISOR_URI: Final = re.compile(r"(qemu|test|xen|simulated)(\+[a-z]+)?:.+")

PEER_PORT: Final = 7463
# A relative one would be another folder in each program that reads it.
ABSOLUTE: Final = ("storage_folder", "iso_folder")


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig:
    """All keys, each with its documentation.

    Lease and fence times come from the leader with every grant; `first_lease_s` and `first_fence_s`
    hold only until the first one of a host's life.
    """

    pool: str = setting("", "name of the pool: letters, digits and -; required")
    nats_urls: tuple[str, ...] = setting((), "addresses of the NATS servers; required")
    host_uuid: str = setting("", "uuid of this host; empty: made once and kept in data_dir")
    hypervisor_uri: str = setting(
        "qemu:///system",
        "qemu:///system, qemu:///embed?root=DIR or simulated:DIR?host=NAME",
    )
    migrate_uri: str = setting(
        "",
        "libvirt URI by which others migrate to here; empty: by host name. At one with qemu+tls the agent listens, if it has"
        " a certificate, and lets only guests arrive; libvirt itself must not listen there then",
    )
    kernel_folder: str = setting(
        "/var/lib/vmpool/kernel",
        "folder of kernels and ramdisks for VMs (PV_kernel, PV_ramdisk); whoever may change VMs can read them",
    )
    migrate_tls: bool = setting(
        False,
        "whether the memory of guests that migrate from here is encrypted; both hosts need certificates in /etc/pki/qemu",
    )
    power_command: str = setting(
        "systemctl",
        "command by which the pool reboots this machine or shuts it down, with reboot or poweroff added; empty: it cannot",
    )
    console_command: str = setting(
        "login",
        "program at which a pool-admin logs in who opens this host's own console; empty: it cannot be opened",
    )
    leave_s_max: float = setting(
        600.0,
        "how long a shutdown or reboot of this machine waits for its guests to leave (seconds)",
    )
    accelerator: str = setting("", "kvm or tcg; empty: found out by trying")
    console_folder: str = setting("", "folder of the guests' serial output; empty: not kept")
    suspend_folder: str = setting(
        "/var/lib/vmpool/suspend",
        "folder, best shared by all hosts, of suspended guests' memory, for VMs without an SR for it",
    )
    storage_folder: str = setting(
        "",
        "folder for disks, of which the pool makes an SR when this host joins; empty: none",
    )
    iso_folder: str = setting(
        "",
        "folder for installers (.iso files), of which the pool makes an ISO library; empty: none",
    )
    storage_shared: bool = setting(
        False,
        "whether all hosts see storage_folder, iso_folder and vtpm_folder, each under the same path",
    )
    storage_share: str = setting(
        "",
        "NFS share with these folders, as SERVER:/PATH, which this host mounts below /run/vmpool/srs; empty: none",
    )
    vtpm_folder: str = setting(
        "",
        "folder with a copy of what VTPMs hold, for starts on any host; empty: vtpm in storage_folder",
    )
    postinstall_folder: str = setting(
        "",
        "folder of the programs that VM.provision may run on this host, as this agent's user; empty: none",
    )
    postinstall_s_max: float = setting(600.0, "how long each of them may take (seconds)")
    data_dir: str = setting("/var/lib/vmpool/agent", "folder of the journal and of the watchdog")
    address: str = setting("", "address by which others reach this host; empty: its host name")
    nats_user: str = setting("", "NATS user; empty: none")
    nats_password: str = setting("", "NATS password; better given in the environment")
    nats_token: str = setting("", "NATS token; better given in the environment")
    nats_nkey_seed_file: str = setting("", "file with the NATS nkey seed; empty: none")
    tls_ca_file: str = setting(
        "",
        "PEM certificate of the authority that has signed the nats-servers' and all hosts'; empty: the system's",
    )
    tls_certificate: str = setting(
        "",
        "PEM certificate (chain) of this host, which hosts show each other; empty: without TLS",
    )
    tls_key: str = setting("", "PEM key of tls_certificate")
    client_tls: bool = setting(
        True,
        "whether clients get and send the content of disks encrypted, if there is a certificate; false where the masters'"
        " API is not encrypted either",
    )
    peer_listen: str = setting(
        "0.0.0.0",  # noqa: S104 - hosts reach each other on whichever network they share
        "address on which other hosts' lease questions are answered",
    )
    peer_port: int = setting(PEER_PORT, "TCP port of the same; 0: any free one")
    transfer_port: int = setting(
        7465,
        "TCP port on peer_listen at which clients get and send the content of disks; 0: any free one. If it is taken,"
        " the leader passes on what it can",
    )
    nbd_port: int = setting(
        10_809,
        "TCP port, on peer_listen, at which backup programs read snapshots by NBD, open only meanwhile; 0: any free one",
    )
    protected_addresses: tuple[str, ...] = setting(
        (),
        "additional IP addresses that guests on this host must not claim, such as a load balancer's. Write"
        " ADDRESS%BRIDGE for an address in a subnet in which no host has one",
    )
    metrics_port: int = setting(0, "port of the Prometheus endpoint on 127.0.0.1; 0: none")
    heartbeat_s: float = setting(0.5, "how often the lease is renewed (seconds)")
    first_lease_s: float = setting(6.0, "lease time until the first grant of a leader (seconds)")
    first_fence_s: float = setting(3.0, "fence time until the first grant of a leader (seconds)")
    lease_wait_s_max: float = setting(20.0, "how long a command may wait for a lease (seconds)")
    inventory_period_s: float = setting(50.0, "how often everything is reported unasked (seconds)")
    guest_period_s: float = setting(
        30.0, "how often the agents in guests are asked about them (seconds)"
    )
    starts_max: int = setting(8, "how many guests are built at once")
    pending_commands_max: int = setting(10_000, "how many commands may be open at once")
    batch_reports_max: int = setting(100, "how many reports go into one message")
    journal_commands_max: int = setting(4_096, "how many finished commands are kept for repeating")
    journal_changes_max: int = setting(
        50_000, "how many changes the journal holds before compaction"
    )
    watchdog_device: str = setting(
        "auto",
        "hardware watchdog that resets a machine whose guests nothing else could kill in time; empty: none; auto:"
        " /dev/watchdog, if there is one that can be used and the hypervisor is QEMU's. It resets a machine that stalls"
        " for longer than the HA timeout plus 9 s, or the device's own maximum",
    )
    watchdog_enabled: bool = setting(
        True,
        "whether a watchdog process kills the guests of a frozen agent; without it an unreachable host may still run guests,"
        " so its VMs are started elsewhere only once a fence agent or an operator has confirmed that it is dead",
    )

    def __post_init__(self) -> None:
        _check(self)


def load_config(path: Path | None, environment: Mapping[str, str] = os.environ) -> AgentConfig:
    """Read the file, if any, and the environment.

    Raises:
        ConfigError: a key is unknown, missing or wrong.
    """
    return load_settings(AgentConfig, path, prefix=ENVIRONMENT_PREFIX, environment=environment)


def _check(config: AgentConfig) -> None:
    if not POOL_NAME.fullmatch(config.pool):
        raise ConfigError("pool: needed; letters, digits and - only")
    if not config.nats_urls:
        raise ConfigError("nats_urls: at least one is needed")
    if config.host_uuid and not UUID.fullmatch(config.host_uuid):
        raise ConfigError(f"host_uuid: {config.host_uuid!r} is not a uuid in lower case")
    if config.accelerator not in {"", "kvm", "tcg"}:
        raise ConfigError(f"accelerator: {config.accelerator!r} is neither kvm nor tcg")
    if not HYPERVISOR_URI.fullmatch(config.hypervisor_uri):
        raise ConfigError(f"hypervisor_uri: {config.hypervisor_uri!r} is of no known kind")
    if config.batch_reports_max > REPORTS_PER_MESSAGE_MAX:
        raise ConfigError(f"batch_reports_max: at most {REPORTS_PER_MESSAGE_MAX}")
    if config.migrate_uri and not is_destination(config.migrate_uri):
        raise ConfigError(
            "migrate_uri: other hosts accept only TYPE+tls://HOST/system and the like"
        )
    if len({bool(config.tls_certificate), bool(config.tls_key)}) > 1:
        raise ConfigError("tls_certificate and tls_key: both or none")
    if config.storage_share and not is_share(config.storage_share):
        raise ConfigError(f"storage_share: {config.storage_share!r} is not SERVER:/PATH")
    _check_values(config)
    if config.first_lease_s < 3 * config.heartbeat_s:
        raise ConfigError("first_lease_s: must be at least 3 times heartbeat_s")


def _check_values(config: AgentConfig) -> None:
    """Check what holds for all keys of a kind."""
    for entry in config.protected_addresses:
        if not is_guest_address(entry.partition("%")[0]):
            raise ConfigError(f"protected_addresses: {entry!r} is not an IP address")
    for each in fields(config):
        value = getattr(config, each.name)
        if each.name in ABSOLUTE and value and not value.startswith("/"):
            raise ConfigError(f"{each.name}: must be an absolute path")
        if each.type is float and not (math.isfinite(value) and value > 0):
            raise ConfigError(f"{each.name}: must be above 0")
        if each.name.endswith("_max") and value < 1:
            raise ConfigError(f"{each.name}: must be at least 1")
        if each.name.endswith("_port") and not 0 <= value <= 65_535:
            raise ConfigError(f"{each.name}: not a port")


def host_name() -> str:
    """Return this machine's name: the default address."""
    return socket.getfqdn()
