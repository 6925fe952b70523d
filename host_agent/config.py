"""The agent's configuration, which is read and validated once at startup and never changes.

Environment variables (`VMPOOL_AGENT_` plus the key in upper case) override the TOML file. Every key
is documented beside its default. An invalid key aborts startup with a one-line error that names it.
"""

import math
import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

from host_agent.core.domains.migration_destinations import is_destination
from shared.limits.names import is_guest_address, is_share
from shared.process.config import ConfigError, UnknownKeyError, load_settings, setting
from shared.protocol.messages import REPORTS_PER_MESSAGE_MAX
from shared.protocol.peers import GRANT_GAP_S_MAX
from shared.protocol.version import earlier_build_error

ENVIRONMENT_PREFIX: Final = "VMPOOL_AGENT_"
# The leader declares a host dead only if it has renewed the leases of other hosts without a gap. In
# a pool of two, that depends on the renewals of one host.
HEARTBEAT_S_MAX: Final = GRANT_GAP_S_MAX / 2
POOL_NAME: Final = re.compile(r"[A-Za-z0-9-]{1,64}")
UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
HYPERVISOR_URI: Final = re.compile(r"(qemu|test|simulated)(\+[a-z]+)?:.+")

PEER_PORT: Final = 7463
# A relative path would resolve to a different directory in each process that reads it.
ABSOLUTE_PATH_KEYS: Final = ("storage_directory", "iso_directory")


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig:
    """The agent's configuration keys, each with its documentation.

    The leader sends the lease and fence times with every grant. `first_lease_s` and `first_fence_s`
    apply only until a host's very first grant.
    """

    pool: str = setting("", "name of the pool: letters, digits and -; required")
    nats_urls: tuple[str, ...] = setting((), "addresses of the NATS servers; required")
    host_uuid: str = setting("", "UUID of this host; empty: generated once and stored in data_dir")
    hypervisor_uri: str = setting(
        "qemu:///system",
        "qemu:///system, qemu:///embed?root=DIR or simulated:DIR?host=NAME",
    )
    migrate_uri: str = setting(
        "",
        "libvirt URI for migrations to this host; empty: derived from the host name. With "
        "qemu+tls and a certificate, the agent listens at this URI and accepts only incoming "
        "migrations, so libvirt must not listen there",
    )
    kernel_directory: str = setting(
        "/var/lib/vmpool/kernel",
        "directory of kernels and ramdisks for VMs (PV_kernel, PV_ramdisk); any user who may "
        "modify VMs can read them",
    )
    migrate_tls: bool = setting(
        False,
        "whether to encrypt guest memory in migrations from this host; both hosts need "
        "certificates in /etc/pki/qemu",
    )
    power_command: str = setting(
        "systemctl",
        "command with which the pool reboots or shuts down this machine, with reboot or poweroff "
        "appended; empty: disabled",
    )
    libvirtd_start_command: str = setting(
        "auto",
        "command that starts libvirtd after the agent has killed a hung one, or has found none; "
        "auto: systemctl, if the agent is an installed one; empty: the agent never restarts it",
    )
    console_command: str = setting(
        "login",
        "login program for this host's own console, which a pool-admin can open; empty: the "
        "console is disabled",
    )
    evacuation_timeout_s: float = setting(
        600.0,
        "how long a shutdown or reboot of this machine waits for its guests to be evacuated "
        "(seconds)",
    )
    accelerator: str = setting("", "kvm or tcg; empty: detected automatically")
    memory_reserve_mib: int = setting(
        0,
        "memory for the kernel and the pool's services, which is not offered to VMs (MiB); 0: "
        "derived from the machine's size and roles",
    )
    console_directory: str = setting(
        "", "directory for the guests' serial console logs; empty: consoles in data_dir"
    )
    suspend_directory: str = setting(
        "/var/lib/vmpool/suspend",
        "directory for the memory images of suspended VMs that have no suspend SR; preferably "
        "shared by all hosts",
    )
    storage_directory: str = setting(
        "",
        "directory for disks, from which the pool creates an SR when this host joins; empty: none",
    )
    iso_directory: str = setting(
        "",
        "directory for .iso files, from which the pool creates an ISO library; empty: none",
    )
    storage_shared: bool = setting(
        False,
        "whether all hosts share storage_directory and iso_directory under the same paths",
    )
    storage_share: str = setting(
        "",
        "NFS share that holds these directories, as SERVER:/PATH, which this host mounts below "
        "/run/vmpool/srs; empty: none",
    )
    postinstall_directory: str = setting(
        "",
        "directory of the post-install scripts that VM.provision may run on this host, as the "
        "agent's user; empty: none",
    )
    postinstall_s_max: float = setting(600.0, "timeout for each post-install script (seconds)")
    data_dir: str = setting(
        "/var/lib/vmpool/agent", "directory for the command journal and the watchdog's state"
    )
    address: str = setting(
        "", "address at which other machines reach this host; empty: its host name"
    )
    nats_user: str = setting("", "NATS user; empty: none")
    nats_password: str = setting("", "NATS password; preferably set in the environment")
    nats_token: str = setting("", "NATS token; preferably set in the environment")
    nats_nkey_seed_file: str = setting("", "file with the NATS nkey seed; empty: none")
    tls_ca_file: str = setting(
        "",
        "PEM certificate of the CA that signed the certificates of the NATS servers and all "
        "hosts; empty: the system's CAs",
    )
    tls_certificate: str = setting(
        "",
        "PEM certificate (chain) that this host presents to other hosts; empty: no TLS",
    )
    tls_key: str = setting("", "PEM key of tls_certificate")
    client_tls: bool = setting(
        True,
        "whether disk transfers with clients use TLS, if there is a certificate; set to false if "
        "the masters' API is also unencrypted",
    )
    peer_listen: str = setting(
        "0.0.0.0",  # noqa: S104 - hosts reach each other on whichever network they share
        "listen address for lease queries from other hosts, disk transfers, NBD exports and "
        "incoming migrations",
    )
    peer_port: int = setting(
        PEER_PORT, "TCP port for lease queries from other hosts; 0: any free port"
    )
    transfer_port: int = setting(
        7465,
        "TCP port on peer_listen for disk uploads and downloads; 0: any free port. If the port "
        "is in use, the leader relays the transfers that it can",
    )
    nbd_port: int = setting(
        10_809,
        "TCP port on peer_listen at which backup tools read snapshots over NBD, open only during "
        "an export; 0: any free port",
    )
    protected_addresses: tuple[str, ...] = setting(
        (),
        "additional IP addresses that guests on this host must not claim, such as a load "
        "balancer's. Write ADDRESS%BRIDGE for an address in a subnet in which no host has an "
        "address",
    )
    metrics_port: int = setting(0, "port of the Prometheus endpoint on 127.0.0.1; 0: none")
    heartbeat_s: float = setting(0.5, "interval between lease renewals (seconds), at most 1")
    first_lease_s: float = setting(6.0, "lease time until the first grant of a leader (seconds)")
    first_fence_s: float = setting(3.0, "fence time until the first grant of a leader (seconds)")
    lease_wait_s_max: float = setting(20.0, "how long a command may wait for a lease (seconds)")
    inventory_period_s: float = setting(
        50.0, "interval between periodic full inventory reports (seconds)"
    )
    guest_period_s: float = setting(30.0, "interval between queries of the guest agents (seconds)")
    starts_max: int = setting(8, "maximum number of concurrent starts of guests on the same SRs")
    pending_commands_max: int = setting(10_000, "maximum number of pending commands")
    batch_reports_max: int = setting(100, "maximum number of reports in one NATS message")
    journal_commands_max: int = setting(
        4_096, "number of finished commands that the journal retains, to answer duplicates"
    )
    journal_changes_max: int = setting(
        50_000, "number of changes that the journal holds before it is compacted"
    )
    watchdog_device: str = setting(
        "auto",
        "kernel watchdog that resets the machine if its guests cannot otherwise be stopped in "
        "time; empty: none; auto: the hardware's, or else softdog, while HA is on and only on a "
        "machine where systemd runs the agent outside a container; a path: always that device. It "
        "resets a machine that stalls for longer than the HA timeout plus 9 s, or the device's "
        "own maximum",
    )
    watchdog_enabled: bool = setting(
        True,
        "whether a watchdog process stops the guests if the agent hangs. Without it an "
        "unreachable host may still run guests, so its VMs restart elsewhere only after a fence "
        "agent or an operator has confirmed that it is dead",
    )

    def __post_init__(self) -> None:
        _validate(self)


def load_config(path: Path | None, environment: Mapping[str, str] = os.environ) -> AgentConfig:
    """Load the configuration from the TOML file, if any, and the environment, which overrides it.

    Raises:
        ConfigError: a key is unknown, missing or invalid.
    """
    try:
        return load_settings(AgentConfig, path, prefix=ENVIRONMENT_PREFIX, environment=environment)
    except UnknownKeyError as error:
        if error.key.endswith("_folder"):  # These keys now end in "_directory".
            raise ConfigError(f"{error}: {earlier_build_error('this configuration')}") from None
        raise


def _validate(config: AgentConfig) -> None:
    if not POOL_NAME.fullmatch(config.pool):
        raise ConfigError("pool: required, and may contain only letters, digits and -")
    if not config.nats_urls:
        raise ConfigError("nats_urls: at least one URL is required")
    if config.host_uuid and not UUID.fullmatch(config.host_uuid):
        raise ConfigError(f"host_uuid: {config.host_uuid!r} is not a lower-case UUID")
    if config.accelerator not in {"", "kvm", "tcg"}:
        raise ConfigError(f"accelerator: {config.accelerator!r} is neither kvm nor tcg")
    if not HYPERVISOR_URI.fullmatch(config.hypervisor_uri):
        raise ConfigError(
            f"hypervisor_uri: {config.hypervisor_uri!r} is not a supported hypervisor URI. "
            "vmpool runs guests only with QEMU and KVM, not with Xen or other hypervisors. "
            "Use qemu:///system."
        )
    if config.batch_reports_max > REPORTS_PER_MESSAGE_MAX:
        raise ConfigError(f"batch_reports_max: must be at most {REPORTS_PER_MESSAGE_MAX}")
    if config.migrate_uri and not is_destination(config.migrate_uri):
        raise ConfigError(
            "migrate_uri: other hosts accept only URIs such as TYPE+tls://HOST/system"
        )
    if len({bool(config.tls_certificate), bool(config.tls_key)}) > 1:
        raise ConfigError("tls_certificate and tls_key: set both or neither")
    if config.storage_share and not is_share(config.storage_share):
        raise ConfigError(f"storage_share: {config.storage_share!r} is not SERVER:/PATH")
    _validate_values(config)
    if config.heartbeat_s > HEARTBEAT_S_MAX:
        raise ConfigError(
            f"heartbeat_s: must be at most {HEARTBEAT_S_MAX:g}, or failover may not be possible"
        )
    if config.first_lease_s < 3 * config.heartbeat_s:
        raise ConfigError("first_lease_s: must be at least 3 times heartbeat_s")


def _validate_values(config: AgentConfig) -> None:
    """Validate the protected addresses, and the rules common to paths, times and limits.

    Raises:
        ConfigError: a protected address is not an IP address, a path in ABSOLUTE_PATH_KEYS is
            relative, a float is not finite and positive, a `*_max` key is below 1, or a `*_port`
            key is not in the range 0 to 65535.
    """
    if config.memory_reserve_mib < 0:
        raise ConfigError("memory_reserve_mib: must be 0 or more")
    for entry in config.protected_addresses:
        if not is_guest_address(entry.partition("%")[0]):
            raise ConfigError(f"protected_addresses: {entry!r} is not an IP address")
    for each in fields(config):
        value = getattr(config, each.name)
        if each.name in ABSOLUTE_PATH_KEYS and value and not value.startswith("/"):
            raise ConfigError(f"{each.name}: must be an absolute path")
        if each.type is float and not (math.isfinite(value) and value > 0):
            raise ConfigError(f"{each.name}: must be above 0")
        if each.name.endswith("_max") and value < 1:
            raise ConfigError(f"{each.name}: must be at least 1")
        if each.name.endswith("_port") and not 0 <= value <= 65_535:
            raise ConfigError(f"{each.name}: must be a port number from 0 to 65535")


def host_name() -> str:
    """Return this machine's fully qualified host name, which is the default `address`."""
    return socket.getfqdn()
