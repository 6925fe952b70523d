"""The master's configuration keys, with their defaults and validation."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from pool_master.core.leases.lease import HEARTBEATS_PER_LEASE, LEASE_S_MIN, LeaseTimes
from shared.process.config import ConfigError, load_settings, setting
from shared.untrusted.package_signature import EXTRA_KEYS_DIRECTORY

ENVIRONMENT_PREFIX: Final = "VMPOOL_MASTER_"
# With fewer records in the log store, a master would need the archives of other masters after only
# a short outage.
RECORDS_KEPT_MIN: Final = 10_000
POOL_NAME: Final = re.compile(r"[A-Za-z0-9-]{1,64}")

_TIMES: Final = LeaseTimes()


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterConfig:
    """The configuration of a master. Each field is one key, and `setting` holds its description."""

    pool: str = setting("vmpool", "name of the pool; letters, digits and hyphens")
    name: str = setting(
        "master", "name of this master, which the event log records as the actor of its changes"
    )
    data_dir: str = setting(
        "/var/lib/vmpool/master", "directory for the log replica and the API's certificate"
    )
    nats_urls: tuple[str, ...] = setting((), "addresses of the NATS servers; required")
    nats_replicas: int = setting(
        1, "number of replicas of each stream: 1, 3 or 5, and at most one per nats-server"
    )
    nats_user: str = setting("", "NATS user; empty: none")
    nats_password: str = setting("", "NATS password; preferably set in the environment")
    nats_token: str = setting("", "NATS token; preferably set in the environment")
    nats_nkey_seed_file: str = setting("", "file with the NATS nkey seed; empty: none")
    has_history: bool = setting(
        False,
        "the pool already has an event log; if it is lost, wait for a restore instead of "
        "starting a new log",
    )
    listen: str = setting(
        "127.0.0.1:8080", "ADDRESS:PORT on which the API listens; port 0: any free port"
    )
    address: str = setting(
        "", "address to which HOST_IS_SLAVE redirects clients; empty: the address in listen"
    )
    tls: str = setting("auto", "on, off or auto; auto disables TLS only on a loopback address")
    tls_certificate: str = setting(
        "",
        "PEM certificate or chain of the API, which is served in addition to one from the pool's "
        "CA; empty: a self-signed certificate is created at the first start",
    )
    tls_key: str = setting("", "PEM private key of tls_certificate")
    tls_ca_file: str = setting(
        "",
        "PEM certificate of the CA that signed the nats-servers' certificates; empty: the "
        "system's CAs",
    )
    unix_socket: str = setting(
        "",
        "path of a Unix socket through which root can use the API without a password; empty: none",
    )
    user: str = setting("root", "user name to use if password_file contains only a password")
    password_file: str = setting(
        "", "file that contains one password, or lines of the form user:role:password; required"
    )
    ldap_url: str = setting(
        "",
        "ldaps:// URL of an LDAP directory, used only if the pool's settings specify none; "
        "empty: none",
    )
    ldap_user: str = setting(
        "", "DN template for users in the LDAP directory, in which {} stands for the user name"
    )
    ldap_base: str = setting("", "base DN under which groups and their members are searched")
    static_dir: str = setting(
        "",
        "directory of static files to serve at /, such as a custom dashboard; empty: none",
    )
    oidc_issuer: str = setting(
        "", "https:// URL of an OpenID Connect provider whose users may log in; empty: none"
    )
    oidc_client_id: str = setting("", "client ID of vmpool at the OpenID Connect provider")
    oidc_secret_file: str = setting(
        "", "file with the client secret for oidc_client_id; empty: none"
    )
    oidc_user_claim: str = setting("preferred_username", "token claim that contains the user name")
    oidc_groups_claim: str = setting("groups", "token claim that lists the user's groups")
    package_keys: str = setting(
        str(EXTRA_KEYS_DIRECTORY),
        "directory with vmpool*.gpg keys that may sign update packages, in addition to the key "
        "that signed the installed package",
    )
    ready_file: str = setting(
        "", "file to write when this master becomes the leader and serves the API; empty: none"
    )
    body_bytes_max: int = setting(1024 * 1024, "maximum size of an API request (bytes)")
    heartbeat_s: float = setting(
        _TIMES.heartbeat_s,
        "interval at which hosts renew their leases; a lease lasts for 3 heartbeats, and at "
        "least 3.5 s (seconds)",
    )
    fence_s: float = setting(
        _TIMES.fence_s, "time allowed for a host to stop its guests when it self-fences (seconds)"
    )
    margin_s: float = setting(
        _TIMES.margin_s, "safety margin for clock differences and scheduling delays (seconds)"
    )
    authority_s: float = setting(
        _TIMES.authority_s,
        "how long a leader continues to grant leases if it cannot renew the leader key but is "
        "not isolated (seconds)",
    )

    log_records_retained: int = setting(
        500_000,
        "number of recent log records that are not moved to the masters' archives; 0: never "
        "archive",
    )
    checkpoint_s: float = setting(
        300.0,
        "interval at which a signed checkpoint of the event log is created and sent to "
        "the other masters (seconds)",
    )
    checkpoint_file: str = setting(
        "",
        "file on remote storage to which each signed checkpoint is appended; empty: none",
    )
    checkpoint_url: str = setting(
        "", "https:// URL to which each signed checkpoint is posted; empty: none"
    )
    checkpoint_authority: str = setting(
        "", "URL of a time-stamping authority (RFC 3161) for signed checkpoints; empty: none"
    )
    fence_file: str = setting(
        "",
        "TOML file with one table per host UUID, which contains the key agent and that fence "
        "agent's parameters; empty: none",
    )
    channels_file: str = setting(
        "", "TOML file with the mail and webhook recipients of alerts; empty: none"
    )
    image_catalog_file: str = setting(
        "/etc/vmpool/images.toml",
        "TOML file that replaces the built-in catalog of cloud images, if it exists",
    )
    fence_wait_s_max: float = setting(20.0, "timeout for one run of a fence agent (seconds)")

    def __post_init__(self) -> None:
        if not POOL_NAME.fullmatch(self.pool):
            raise ConfigError("pool: must consist of 1 to 64 letters, digits and hyphens")
        if self.tls not in {"on", "off", "auto"}:
            raise ConfigError(f"tls: {self.tls!r} is not on, off or auto")
        if bool(self.tls_certificate) != bool(self.tls_key):
            raise ConfigError("tls_certificate and tls_key: set both or neither")
        if self.nats_replicas not in {1, 3, 5}:
            raise ConfigError("nats_replicas: must be 1, 3 or 5")
        self._check_identity_providers()
        if self.body_bytes_max < 1:
            raise ConfigError("body_bytes_max: must be at least 1")
        if 0 < self.log_records_retained < RECORDS_KEPT_MIN or self.log_records_retained < 0:
            raise ConfigError(f"log_records_retained: must be 0 or at least {RECORDS_KEPT_MIN}")
        if not self.checkpoint_s > 0:
            raise ConfigError("checkpoint_s: must be above 0")
        if self.checkpoint_url and not self.checkpoint_url.startswith(("https://", "http://127.")):
            raise ConfigError("checkpoint_url: must begin with https://")
        if not self.fence_wait_s_max > 0:
            raise ConfigError("fence_wait_s_max: must be above 0")
        self._check_static_dir()
        for problem in self.lease_times.problems():
            raise ConfigError(problem)
        _ = self.listen_address

    def _check_static_dir(self) -> None:
        if self.static_dir and not Path(self.static_dir).is_dir():
            raise ConfigError(f"static_dir: {self.static_dir} is not a directory")

    def _check_identity_providers(self) -> None:
        if self.ldap_url and not self.ldap_url.startswith("ldaps://"):
            raise ConfigError(
                "ldap_url: must begin with ldaps://, because the connection carries passwords"
            )
        if self.ldap_url and not ("{}" in self.ldap_user and self.ldap_base):
            raise ConfigError(
                "ldap_user and ldap_base: required with ldap_url; ldap_user must contain {}"
            )
        if self.oidc_issuer and not self.oidc_client_id:
            raise ConfigError("oidc_client_id: required with oidc_issuer")

    @property
    def lease_times(self) -> LeaseTimes:
        """The lease timing parameters, including the lease length that follows from `heartbeat_s`."""
        return LeaseTimes(
            heartbeat_s=self.heartbeat_s,
            lease_s=max(LEASE_S_MIN, HEARTBEATS_PER_LEASE * self.heartbeat_s),
            fence_s=self.fence_s,
            margin_s=self.margin_s,
            authority_s=self.authority_s,
        )

    @property
    def listen_address(self) -> tuple[str, int]:
        """The host and port on which the API listens.

        The host has no IPv6 brackets, and is "0.0.0.0" if `listen` omits it.

        Raises:
            ConfigError: `listen` does not have the form ADDRESS:PORT.
        """
        host, colon, port = self.listen.rpartition(":")
        if not colon or not port.isdecimal() or int(port) > 65_535:
            raise ConfigError(f"listen: {self.listen!r} is not ADDRESS:PORT")
        return host.strip("[]") or "0.0.0.0", int(port)  # noqa: S104 - empty means all addresses

    @property
    def uses_tls(self) -> bool:
        """Whether the API uses TLS."""
        host, _ = self.listen_address
        return self.tls == "on" or (self.tls == "auto" and not is_loopback(host))


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback IP address or the name "localhost"."""
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def load_config(path: Path | None, environment: Mapping[str, str] = os.environ) -> MasterConfig:
    """Load the configuration from the TOML file at `path`, if given, and the environment.

    Raises:
        ConfigError: the file cannot be read, a key is unknown or invalid, or `nats_urls` is empty.
    """
    config = load_settings(MasterConfig, path, prefix=ENVIRONMENT_PREFIX, environment=environment)
    if not config.nats_urls:
        raise ConfigError(
            "nats_urls: at least one URL is required; `vmpool pool init` configures this key"
        )
    return config
