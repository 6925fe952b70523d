"""Generates the configuration files of one machine from the pool's plan and its keys.

`deploy/install.sh` installs the files from the directory in which they were written.
"""

import contextlib
import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

import msgspec
from msgspec.structs import replace

import deploy
from pool_master.core.leases.lease import LeaseTimes
from pool_master.shell.process.tls import POOL_CERTIFICATE_NAME, POOL_KEY_NAME
from pool_master.shell.sessions.credentials import CONSUMER_SECRET_FILE
from shared.messaging.nkeys import Nkey
from shared.process.config import as_toml
from shared.process.files import write_atomically
from shared.protocol.machine_login import MACHINE_DIGEST_FILE, MACHINE_SECRET_FILE, MachineLogin
from shared.tls.contexts import CRL_NAME, GUESTS_CA_FILE, LIBVIRT_CRL_NAME
from shared.tls.revocation_check import SERIALS_NAME, format_serials
from vmpool.machine.config.certificate_authority import new_key, revoked_serials
from vmpool.machine.config.nats_config import (
    CLIENT_PORT,
    CLUSTER_PORT,
    ServerSettings,
    TlsFiles,
    nats_config,
)
from vmpool.machine.config.plan import Machine, Plan, view_of, with_shared_storage
from vmpool.machine.config.service_keys import KeyPair, Service, ServiceKeys, is_intact

UNITS: Final = Path(deploy.__file__).parent / "systemd"
ROOT: Final = Path("/")
# The following paths are relative to ROOT. LOCAL is never shared with other machines. The systemd
# units refer to ETC, and the paths below PKI are those that libvirt and QEMU expect.
LOCAL: Final = Path("var/lib/vmpool")
MASTER_DATA: Final = LOCAL / "master"
AGENT_DATA: Final = LOCAL / "agent"
NATS_STORE: Final = LOCAL / "nats"
ETC: Final = Path("etc/vmpool")
SYSTEMD: Final = Path("etc/systemd/system")
# The pool's own CA, which is the only CA that its services trust.
CA_FILE: Final = ETC / "cacert.pem"
REVOKED_FILE: Final = ETC / CRL_NAME
# The CAs of the hosts that may migrate guests to and from this host. The agent adds the CA of
# another pool for the duration of a cross-pool migration.
LIBVIRT_CA_FILE: Final = GUESTS_CA_FILE.relative_to("/")
LIBVIRT_REVOKED_FILE: Final = LIBVIRT_CA_FILE.with_name(CRL_NAME)
PKI: Final = Path("etc/pki")
LIBVIRT: Final = PKI / "libvirt"
QEMU: Final = PKI / "qemu"
# The Diffie-Hellman group of RFC 7919. Without these parameters, QEMU searches for a prime before
# each incoming migration, which can take seconds of CPU time.
FFDHE2048: Final = b"""\
-----BEGIN DH PARAMETERS-----
MIIBCAKCAQEA//////////+t+FRYortKmq/cViAnPTzx2LnFg84tNpWp4TZBFGQz
+8yTnc4kmz75fS/jY2MMddj2gbICrsRhetPfHtXV/WVhJDP1H18GbtCFY2VVPe0a
87VXE15/V8k1mE8McODmi3fipona8+/och3xWKE2rec1MKzKT0g6eXq8CrGCsyT7
YdEIqUuyyOP7uWrat2DX9GgdT0Kj3jlN9K5W7edjcrsZCwenyO4KbXCeAvzhzffi
7MA0BM0oNC9hkXL+nOmFg/+OTxIy7vKBg8P+OxtMb61zO7X8vC7CIAXFjvGDfRaD
ssbzSibBsu/6iGtCOGEoXJf//////////wIBAg==
-----END DH PARAMETERS-----
"""
HOST_SEED: Final = ETC / "host.seed"
MASTER_SEED: Final = ETC / "master.seed"
MACHINE_SECRET: Final = ETC / MACHINE_SECRET_FILE
MACHINE_DIGEST: Final = ETC / MACHINE_DIGEST_FILE
CERTIFICATE: Final = ETC / "certificate.pem"
KEY: Final = ETC / "key.pem"
DH_PARAMETERS: Final = QEMU / "dh-params.pem"
# The certificate and the key of each service. QEMU reads them under two names.
KEY_FILES: Final = {
    Service.AGENT: ((CERTIFICATE, KEY),),
    Service.MACHINE: ((ETC / "machine-certificate.pem", ETC / "machine-key.pem"),),
    Service.LIBVIRT: ((LIBVIRT / "clientcert.pem", LIBVIRT / "private/clientkey.pem"),),
    Service.QEMU: (
        (QEMU / "server-cert.pem", QEMU / "server-key.pem"),
        (QEMU / "client-cert.pem", QEMU / "client-key.pem"),
    ),
    Service.API: ((ETC / POOL_CERTIFICATE_NAME, ETC / POOL_KEY_NAME),),
    Service.NATS: ((ETC / "nats-certificate.pem", ETC / "nats-key.pem"),),
}
# How long an agent that has never had a lease lets existing guests keep running.
FIRST_LEASE_S: Final = 20.0
# How long a leader may keep its authority without renewing the leader key.
AUTHORITY_S: Final = LeaseTimes().authority_s
# Settings whose change requires no restart: services discover them, or read them only at startup.
_KEYS_WITHOUT_RESTART: Final = frozenset({"nats_urls", "nats_replicas", "has_history"})
# The forms in which agent.toml and master.toml contain the machine's own address.
_ADDRESS_PATTERNS: Final = ('\naddress = "{}"\n', '"qemu+tls://{}/system"')
AGENT: Final = ETC / "agent.toml"
MASTER: Final = ETC / "master.toml"
CLIENT: Final = ETC / "vmpool.json"
NATS: Final = ETC / "nats.conf"
ARBITER: Final = ETC / "nats-arbiter.conf"
NATS_UNIT: Final = "vmpool-nats.service"
ARBITER_UNIT: Final = "vmpool-arbiter.service"
# A newly installed plan. `PlanStore` merges it into the stored plan, which may be more recent.
NEW_PLAN: Final = ETC / "plan.new.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineLayout:
    """The paths, addresses and ports of a machine's services.

    The defaults describe a dedicated server. Machines that share one system, as in `vmpool up` and
    in tests, differ from a dedicated server only in these fields.

    Attributes:
        root: the directory that contains the machine's etc and var; "" for /.
        listen: the address on which the agent and the nats-server listen.
        nats_port: the pool's port for NATS clients.
        cluster_port: the pool's port for routes between nats-servers.
        agent: overrides for agent.toml, such as another hypervisor.
        master: overrides for master.toml, such as a port other than 443.
    """

    root: str = ""
    listen: str = "0.0.0.0"  # noqa: S104 - other machines must be able to connect
    nats_port: int = CLIENT_PORT
    cluster_port: int = CLUSTER_PORT
    agent: Mapping[str, object] = field(default_factory=dict)
    master: Mapping[str, object] = field(default_factory=dict)

    def path(self, relative: Path | str) -> str:
        """Return the location below `root` of a path that is relative to /."""
        return f"{self.root}/{relative}"

    def tls_settings(self, service: Service) -> dict[str, object]:
        """Return the TLS settings of the master's API or of the agent."""
        ((certificate, key),) = KEY_FILES[service]
        return {
            "tls_certificate": self.path(certificate),
            "tls_key": self.path(key),
            "tls_ca_file": self.path(CA_FILE),
        }


DEFAULT_LAYOUT: Final = MachineLayout()


@dataclass(frozen=True, slots=True)
class Identity:
    """A machine's private keys.

    Attributes:
        host: the agent's NATS key.
        master: the master's NATS key.
        tls: the agent's TLS key, as PEM.
    """

    host: Nkey
    master: Nkey
    tls: bytes

    @classmethod
    def new(cls) -> Self:
        """Generate new keys."""
        return cls(Nkey.generate(), Nkey.generate(), new_key())

    @classmethod
    def load(cls, root: Path) -> Self:
        """Read the keys from the machine's files below `root`.

        A key whose file is missing is generated, but not stored.
        """
        seeds = [root / HOST_SEED, root / MASTER_SEED]
        host, master = (
            Nkey.from_seed(seed.read_text().strip()) if seed.exists() else Nkey.generate()
            for seed in seeds
        )
        key = root / KEY
        return cls(host, master, key.read_bytes() if key.exists() else new_key())

    def files(self) -> dict[Path, bytes]:
        """Return the contents of the key files that `load` reads, by relative path."""
        return {
            HOST_SEED: self.host.seed.encode(),
            # Unused until the machine becomes a master.
            MASTER_SEED: self.master.seed.encode(),
            KEY: self.tls,
        }


def read_keys(root: Path) -> ServiceKeys:
    """Return the key pairs below `root` of the services whose files are complete and consistent."""
    found = {}
    for service, copies in KEY_FILES.items():
        with contextlib.suppress(FileNotFoundError, UnicodeDecodeError):
            pair, *others = (
                KeyPair((root / key).read_text(), (root / certificate).read_text())
                for certificate, key in copies
            )
            if is_intact(pair) and all(other == pair for other in others):
                found[service] = pair
    return found


def key_files(keys: ServiceKeys) -> dict[Path, bytes]:
    """Return the contents of the services' key and certificate files, by relative path."""
    found: dict[Path, bytes] = {}
    for service, pair in keys.items():
        for certificate, key in KEY_FILES[service]:
            found |= {key: pair.key.encode(), certificate: pair.certificate.encode()}
    return found


def authority_files(plan: Plan) -> dict[Path, bytes]:
    """Return the CA certificate, CRL and DH parameter files of a machine, by relative path."""
    ca_certificate, revoked = plan.authority.certificate.encode(), plan.revocations.encode()
    for_libvirt = plan.libvirt_revocations.encode()
    return {
        **dict.fromkeys((CA_FILE, LIBVIRT_CA_FILE, QEMU / "ca-cert.pem"), ca_certificate),
        **dict.fromkeys((REVOKED_FILE, QEMU / "ca-crl.pem"), revoked),
        **dict.fromkeys((ETC / LIBVIRT_CRL_NAME, LIBVIRT_REVOKED_FILE), for_libvirt),
        ETC / SERIALS_NAME: format_serials(revoked_serials(plan.revocations)),
        DH_PARAMETERS: FFDHE2048,
    }


def machine_files(
    plan: Plan,
    machine: Machine,
    identity: Identity,
    keys: ServiceKeys,
    *,
    layout: MachineLayout = DEFAULT_LAYOUT,
) -> dict[Path, bytes]:
    """Return all configuration, key and unit files of one machine, by relative path.

    They include NEW_PLAN, with the plan as this machine may see it (`view_of`).
    """
    found = identity.files() | key_files(keys) | authority_files(plan)
    found[NEW_PLAN] = msgspec.json.format(msgspec.json.encode(view_of(plan, machine)))
    units = ["vmpool-machine.service"]
    if machine.is_host:
        found[AGENT] = as_toml(_agent_settings(plan, machine, layout)).encode()
        units.append("vmpool-agent.service")
    if plan.is_master(machine):
        found |= master_files(plan, machine, layout)
    if plan.arbiter == machine.name:
        units.append(ARBITER_UNIT)
    return found | _unit_files(*units)


def master_files(
    plan: Plan, machine: Machine, layout: MachineLayout = DEFAULT_LAYOUT
) -> dict[Path, bytes]:
    """Return the contents of the files that only a master's machine has, by relative path.

    These are master.toml, the root password, vmpool.json, the nats-server configurations and the
    systemd units.
    """
    found = {
        ETC / "password": f"{plan.password}\n".encode(),
        MASTER: with_history(as_toml(_master_settings(plan, machine, layout)), plan).encode(),
    }
    units = _unit_files(NATS_UNIT, "vmpool-master.service")
    return found | plan_dependent_files(plan, machine, layout) | units


def arbiter_files(plan: Plan, machine: Machine) -> dict[Path, bytes]:
    """Return the configuration and the systemd unit of the arbiter, by relative path."""
    return {ARBITER: nats_text(plan, machine, is_arbiter=True).encode()} | _unit_files(ARBITER_UNIT)


def _unit_files(*names: str) -> dict[Path, bytes]:
    return {SYSTEMD / name: (UNITS / name).read_bytes() for name in names}


def plan_dependent_files(
    plan: Plan, machine: Machine, layout: MachineLayout = DEFAULT_LAYOUT
) -> dict[Path, bytes]:
    """Return the files of a master that are regenerated whenever the plan changes.

    These are vmpool.json, the machine secret, its digest, the consumer secret, and the
    configurations of the machine's nats-servers.
    """
    found = {
        CLIENT: _client_config(plan, machine),
        MACHINE_SECRET: plan.machine_secret.encode(),
        MACHINE_DIGEST: MachineLogin(plan.machine_secret).digest,
        ETC / CONSUMER_SECRET_FILE: plan.consumer_secret.encode(),
        NATS: nats_text(plan, machine, layout).encode(),
    }
    if plan.arbiter == machine.name:
        found[ARBITER] = nats_text(plan, machine, is_arbiter=True).encode()
    return found


def with_plan(path: Path, text: str, plan: Plan, machine: Machine) -> str:
    """Return the text of agent.toml or master.toml, updated to match the plan.

    `path` is AGENT or MASTER. Both files get the machine's address and the NATS settings.
    master.toml also gets `has_history`, and agent.toml the shared storage.
    Settings that an administrator has added are preserved.
    """
    text = with_address(text, machine)
    text = with_masters(text, plan)
    return with_history(text, plan) if path == MASTER else with_storage(text, plan)


def with_masters(text: str, plan: Plan) -> str:
    """Return the configuration text with the NATS URLs and replica count of the plan.

    Only settings that the text already contains are updated. The URLs use the default port.
    """
    return _with_settings(text, {"nats_urls": nats_urls(plan), "nats_replicas": plan.replicas})


def needs_restart(before: str, after: str) -> bool:
    """Return whether a change of agent.toml or master.toml requires a service restart.

    `before` and `after` are the file's texts. If at least one NATS URL remains, the service
    discovers the other servers through it, and changes of `nats_urls`, `nats_replicas`,
    `has_history` or comments require no restart. Otherwise any difference between the texts does.
    """
    old, new = (tomllib.loads(text) for text in (before, after))
    if {*old.get("nats_urls", [])}.isdisjoint(new.get("nats_urls", [])):
        return before != after
    return any(old.get(key) != new.get(key) for key in {*old, *new} - _KEYS_WITHOUT_RESTART)


def with_address(text: str, machine: Machine) -> str:
    """Return the configuration text with the machine's earlier addresses replaced.

    Only the `address` setting and the libvirt migration URI are changed.
    """
    for earlier in machine.earlier_addresses:
        for pattern in _ADDRESS_PATTERNS:
            text = text.replace(pattern.format(earlier), pattern.format(machine.address))
    return text


def with_storage(text: str, plan: Plan) -> str:
    """Return agent.toml with the plan's shared storage in place of earlier shared storage.

    A storage directory that the plan never named was chosen by an administrator, and is left
    unchanged. VMs refer to files in the kernel directory, so only SR.relocate changes that.
    """
    for directory in plan.relocated_directories:
        if as_toml({"kernel_directory": f"{directory}/kernel"}) in text:
            text = _with_settings(text, {"kernel_directory": f"{plan.shared_directory}/kernel"})
    for directory in plan.earlier_storage:
        before = with_shared_storage(replace(plan, shared_directory="", share=""), directory)
        if (
            as_toml(
                {
                    "storage_directory": _storage_settings(before, DEFAULT_LAYOUT)[
                        "storage_directory"
                    ]
                }
            )
            in text
        ):
            if "storage_share" not in text:
                text = as_toml({"storage_share": ""}) + text
            return _with_settings(text, _storage_settings(plan, DEFAULT_LAYOUT))
    return text


def _with_settings(text: str, settings: Mapping[str, object]) -> str:
    """Return TOML text with new values for `settings`. Keys that it lacks are not added."""
    for key, value in settings.items():
        match = re.search(rf"^{key} *= *(\[[^]]*\]|[^[\n]*)\n", text, re.MULTILINE)
        if match:
            text = text[: match.start()] + as_toml({key: value}) + text[match.end() :]
    return text


def with_history(text: str, plan: Plan) -> str:
    """Return master.toml with `has_history` set, if the pool already has an event log.

    The master then treats an empty event log as lost. An existing setting is preserved.
    """
    is_set = re.search(r"^has_history *=", text, re.MULTILINE)
    return text if is_set or not plan.has_event_log else as_toml({"has_history": True}) + text


def nats_text(
    plan: Plan,
    machine: Machine,
    layout: MachineLayout = DEFAULT_LAYOUT,
    *,
    is_arbiter: bool = False,
) -> str:
    """Return the nats.conf text for a machine's nats-server, or for its arbiter."""
    servers = [each.address for each in plan.master_machines]
    arbiter = plan.member(plan.arbiter) if plan.arbiter else None
    settings = ServerSettings(
        name=machine.name,
        address=machine.address,
        is_arbiter=is_arbiter,
        listen=layout.listen,
        client_port=layout.nats_port,
        cluster_port=layout.cluster_port,
        store=layout.path(NATS_STORE),
    )
    ((certificate, key),) = KEY_FILES[Service.NATS]
    tls = TlsFiles(
        certificate=layout.path(certificate),
        key=layout.path(key),
        route_keys=plan.route_keys,
        authority=layout.path(CA_FILE),
    )
    return nats_config(
        plan.pool,
        settings,
        servers,
        plan.host_users,
        plan.logins,
        consumers=list(plan.consumer_logins),
        arbiter=arbiter.address if arbiter else "",
        tls=tls,
    )


def _client_config(plan: Plan, local: Machine) -> bytes:
    """Return the content of vmpool.json, which the CLI reads to connect to the pool.

    The `local` machine's master is listed first. Another master's machine may be off, which takes
    seconds to detect.
    """
    masters = sorted(plan.master_machines, key=lambda each: each != local)
    config = {
        "server": ",".join(f"https://{machine.address}" for machine in masters),
        "user": "root",
        "password_file": "password",
        "machine_secret_file": MACHINE_SECRET.name,
        "ca_file": CA_FILE.name,
    }
    return json.dumps(config, indent=2).encode()


def nats_urls(plan: Plan, layout: MachineLayout = DEFAULT_LAYOUT) -> list[str]:
    """Return the client URLs of the pool's nats-servers."""
    return [f"tls://{machine.address}:{layout.nats_port}" for machine in plan.master_machines]


def _master_settings(plan: Plan, machine: Machine, layout: MachineLayout) -> dict[str, object]:
    return {
        "pool": plan.pool,
        "name": machine.name,
        "data_dir": layout.path(MASTER_DATA),
        "nats_urls": nats_urls(plan, layout),
        "nats_replicas": plan.replicas,
        "nats_nkey_seed_file": layout.path(MASTER_SEED),
        "listen": "0.0.0.0:443",
        "address": machine.address,
        "password_file": layout.path(ETC / "password"),
        **layout.tls_settings(Service.API),
        **layout.master,
    }


def _storage_settings(plan: Plan, layout: MachineLayout) -> dict[str, object]:
    directory = plan.shared_directory or layout.path(LOCAL)
    return {
        "storage_directory": f"{directory}/storage",
        "iso_directory": f"{directory}/iso",
        "storage_shared": plan.shared_directory != "",
        "storage_share": plan.share,
        "suspend_directory": f"{directory}/suspend",
    }


def _agent_settings(plan: Plan, machine: Machine, layout: MachineLayout) -> dict[str, object]:
    directory = plan.shared_directory or layout.path(LOCAL)
    return {
        "pool": plan.pool,
        "data_dir": layout.path(AGENT_DATA),
        "nats_urls": nats_urls(plan, layout),
        "nats_nkey_seed_file": layout.path(HOST_SEED),
        "host_uuid": machine.uuid,
        "address": machine.address,
        "peer_listen": layout.listen,
        "migrate_uri": f"qemu+tls://{machine.address}/system",
        "migrate_tls": True,
        **_storage_settings(plan, layout),
        "kernel_directory": f"{directory}/kernel",
        "first_lease_s": FIRST_LEASE_S,
        **layout.tls_settings(Service.AGENT),
        **layout.agent,
    }


def write_private(path: Path, content: bytes) -> None:
    """Atomically write a file that only its owner can read, creating its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, content, mode=0o600)
