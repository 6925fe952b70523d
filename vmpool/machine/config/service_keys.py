"""The TLS keys of a machine: one per service, with a certificate for that purpose only.

QEMU runs untrusted guests and must read its key. Its certificate is signed by the pool's CA,
because a cross-pool migration exchanges one CA certificate, for both libvirt and QEMU.

Instead of serverAuth and clientAuth, the certificate has a private extended key usage, so OpenSSL,
Go (nats-server) and browsers reject it in both roles. QEMU ignores an extended key usage that is
not critical. So does libvirt, which therefore gets a revocation list that contains QEMU's
certificates. See docs/design/access-control.md#machines-and-keys.

QEMU's certificate needs the host's address, which the source of a migration checks. Keys are
revoked with their machine.
"""

from collections.abc import Mapping
from datetime import datetime
from enum import StrEnum
from functools import lru_cache
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec import Struct
from msgspec.structs import replace

from shared.tls.certificates import key_fingerprint
from vmpool.machine.config.certificate_authority import (
    needs_renewal,
    new_key,
    public_key_in_certificate,
    public_key_of,
    revoked_serials,
    serial_of,
)
from vmpool.machine.config.plan import Machine, Plan, with_machine, with_revocations

# Derived from a random GUID, in the arc that Microsoft provides for this, which needs no
# registration.
QEMU_MIGRATION: Final = x509.ObjectIdentifier(
    "1.2.840.113556.1.8000.2554.41306.7725.51230.19874.38115.9462871.13904522"
)


class Service(StrEnum):
    """A service with its own key."""

    AGENT = "agent"
    MACHINE = "machine"
    LIBVIRT = "libvirt"
    QEMU = "qemu"
    API = "api"
    NATS = "nats"


_SERVER, _CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
USAGES: Final = {
    Service.AGENT: (_SERVER, _CLIENT),
    Service.MACHINE: (_SERVER,),
    Service.LIBVIRT: (_CLIENT,),
    Service.QEMU: (QEMU_MIGRATION,),
    Service.API: (_SERVER,),
    # A nats-server is a client on the routes that it opens.
    Service.NATS: (_SERVER, _CLIENT),
}
MASTER_SERVICES: Final = (Service.API, Service.NATS)


class KeyPair(Struct, frozen=True):
    """A private key and its certificate, both PEM."""

    key: str
    certificate: str


ServiceKeys = Mapping[Service, KeyPair]


def services_of(plan: Plan, machine: Machine) -> list[Service]:
    """Return the services that need a TLS key on a machine. Only masters have API and NATS keys."""
    return [each for each in Service if plan.is_master(machine) or each not in MASTER_SERVICES]


def names_in_certificate(machine: Machine, service: Service = Service.AGENT) -> tuple[str, ...]:
    """Return the names and addresses by which a service of the machine is reached.

    These are the machine's name and address and, except for QEMU and libvirt, localhost and
    127.0.0.1.
    """
    local = () if service in {Service.QEMU, Service.LIBVIRT} else ("localhost", "127.0.0.1")
    return (machine.name, machine.address, *local)


def keys_to_certify(
    installed: ServiceKeys, plan: Plan, machine: Machine, now: datetime
) -> dict[Service, str]:
    """Return the private keys that need new certificates; an empty dict if none is due.

    All certificates are renewed together, as soon as one is missing, unusable or `needs_renewal`.
    An installed key is reused unless its certificate is revoked or the masters have no record of
    it. In those cases a new key is generated.
    """
    services, revoked = services_of(plan, machine), revoked_serials(plan.revocations)
    is_usable = not _is_unknown_to_masters(installed, plan, machine.uuid)
    reusable = {
        service: pair
        for service, pair in (installed if is_usable else {}).items()
        if serial_of(pair.certificate) not in revoked
    }
    if all(
        each in reusable
        and not needs_renewal(reusable[each].certificate, names_in_certificate(machine, each), now)
        for each in services
    ):
        return {}
    return {
        each: reusable[each].key if each in reusable else new_key().decode() for each in services
    }


def _is_unknown_to_masters(installed: ServiceKeys, plan: Plan, uuid: str) -> bool:
    """Return whether the masters were restored from a backup that predates the machine's keys.

    In that case, the plan lists neither the installed QEMU certificate nor any other QEMU
    certificate of the machine. The masters could not revoke these keys, and libvirt would accept
    QEMU's certificate. A master that has only missed the latest renewal does not count.
    """
    machine = plan.member(uuid)
    if machine is None or machine.qemu_serials or Service.QEMU not in installed:
        return False
    return serial_of(installed[Service.QEMU].certificate) not in machine.serials


def new_keys(agent_key: bytes) -> dict[Service, str]:
    """Return private keys for all services of a new machine; the agent gets `agent_key`."""
    return {each: new_key().decode() for each in Service} | {Service.AGENT: agent_key.decode()}


def public_keys(private: Mapping[Service, str]) -> dict[str, str]:
    """Return the public keys that a machine sends to a master, by the name of the service."""
    return {service.value: public_key_of(key.encode()) for service, key in private.items()}


def make_key_pairs(private: Mapping[Service, str], certificates: Mapping[str, str]) -> ServiceKeys:
    """Pair each service's private key with its certificate, omitting keys without one."""
    return {
        service: KeyPair(key, certificates[service])
        for service, key in private.items()
        if service in certificates
    }


def sign_keys(
    plan: Plan, machine: Machine, keys: Mapping[str, str], *, now: datetime | None = None
) -> dict[str, str]:
    """Sign a machine's public keys with the pool's CA, and return the PEM certificates.

    Both `keys` and the result are by service name. Keys of services that the machine does not have
    are ignored.
    """
    return {
        each.value: plan.authority.sign(
            names_in_certificate(machine, each), keys[each], now=now, usages=USAGES[each]
        )
        for each in services_of(plan, machine)
        if each in keys
    }


def with_certificates(plan: Plan, machine: Machine, certificates: Mapping[str, str]) -> Plan:
    """Return the plan with the serial numbers of a machine's new certificates.

    `certificates` holds PEM texts by service name. The CRLs are updated too, so that libvirt's CRL
    lists the new QEMU certificate. The key of a nats-server is recorded too, because the routes
    accept even a revoked master's key while that of a new master is unknown.
    """
    nats_keys = {*machine.nats_keys}
    if certificate := certificates.get(Service.NATS):
        nats_keys.add(key_fingerprint(x509.load_pem_x509_certificate(certificate.encode())))
    serials = {service: serial_of(each) for service, each in certificates.items()}
    qemu_serials = [serial for service, serial in serials.items() if service == Service.QEMU]
    changed = replace(
        machine,
        serials=[*machine.serials, *serials.values()],
        qemu_serials=[*machine.qemu_serials, *qemu_serials],
        nats_keys=sorted(nats_keys),
    )
    return with_revocations(with_machine(plan, changed))


def with_nats_key(plan: Plan, uuid: str, installed: ServiceKeys) -> Plan:
    """Return the plan with the fingerprint of the key of a member's nats-server.

    The plan is unchanged if `uuid` is not a member, or if `installed` has no such key.
    """
    machine, key = plan.member(uuid), nats_fingerprint(installed)
    if machine is None or not key or key in machine.nats_keys:
        return plan
    return with_machine(plan, replace(machine, nats_keys=sorted([*machine.nats_keys, key])))


def issue_keys(
    plan: Plan, machine: Machine, private: Mapping[Service, str]
) -> tuple[Plan, ServiceKeys]:
    """Sign the keys of a machine whose services are not running, and record them in the plan.

    Returns:
        The updated plan and the key pairs.
    """
    certificates = sign_keys(plan, machine, public_keys(private))
    return with_certificates(plan, machine, certificates), make_key_pairs(private, certificates)


def nats_fingerprint(installed: ServiceKeys) -> str:
    """Return the SHA-256 of the nats-server's public key; "" on a machine without one."""
    return key_fingerprint(_parse(installed[Service.NATS])) if Service.NATS in installed else ""


@lru_cache(maxsize=4 * len(Service))
def is_intact(pair: KeyPair) -> bool:
    """Return whether the key and the certificate can be parsed, and belong together."""
    try:
        return public_key_of(pair.key.encode()) == public_key_in_certificate(pair.certificate)
    except ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion:
        return False


def _parse(pair: KeyPair) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pair.certificate.encode())
