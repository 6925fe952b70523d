"""Key renewal: obtains and installs certificates for this machine's service keys.

Certificates expire, and must match the machine's current address.

A master signs its own keys. A host adds its public keys to its regular member request, and receives
the certificates in the response.

Safety:
- Service keys never leave the machine. A new key is stored only together with its certificate, in a
  crash-safe step (key_files.py).
- Received certificates are installed only if each matches its key. They do not replace valid
  certificates unless they are valid by the local clock (renewal.py).
"""

from pathlib import Path

import structlog
from msgspec.structs import replace

from vmpool.machine.config.plan import Machine, Plan
from vmpool.machine.config.renewal import CertificateRenewal
from vmpool.machine.config.service_keys import (
    Service,
    ServiceKeys,
    is_intact,
    keys_to_certify,
    make_key_pairs,
    public_keys,
    with_nats_key,
)
from vmpool.machine.joining.messages import MemberRequest, MemberResponse
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import certify_services
from vmpool.machine.system.key_files import KeyFiles

log = structlog.get_logger(__name__)


class KeyRenewal:
    """Renews one machine's certificates. `installed` contains its current key pairs."""

    def __init__(self, store: PlanStore, root: Path) -> None:
        self._store = store
        self.files = KeyFiles(root)
        self.timing = CertificateRenewal()
        self.installed: ServiceKeys = {}
        # The private keys of the latest request. They are stored only with their certificates.
        self._requested: dict[Service, str] = {}
        self._deferred: ServiceKeys = {}

    def load_keys(self) -> None:
        """Read the key files, completing any interrupted replacement. Call this before each round."""
        self.installed = self.files.recover()

    def is_due(self, plan: Plan, machine: Machine) -> bool:
        """Return whether the machine's keys need new certificates, and no backoff delay is running."""
        return bool(self._keys_due(plan, machine))

    def extend_request(self, request: MemberRequest, plan: Plan, machine: Machine) -> MemberRequest:
        """Return a request to a master, extended by the public keys that need certificates.

        A master adds no keys, because it signs its own. The private keys are retained in memory for
        `receive`.
        """
        self._requested = {} if plan.has_secrets else self._keys_due(plan, machine)
        return replace(request, service_keys=public_keys(self._requested))

    def receive(self, response: MemberResponse) -> None:
        """Install the certificates in a master's response, or defer them if they are not valid.

        They are deferred only while the installed ones are valid, and a later call installs them
        once they are valid too, even if its response has none. If any certificate does not match
        its key, all are ignored with a warning.
        """
        offered = make_key_pairs(self._requested, response.service_certificates)
        if not all(map(is_intact, offered.values())):
            log.warning("machine.certificate_not_valid", why="it does not match this machine's key")
            return
        received = _agent_certificate(offered)
        accepted = self.timing.select_replacement(
            received, current=_agent_certificate(self.installed)
        )
        if accepted:
            self._install(offered if accepted == received else self._deferred)
        elif received and received == self.timing.deferred:
            self._deferred = offered

    def renew_locally(self, plan: Plan, machine: Machine) -> Plan:
        """Renew a master's own certificates if they are due, and return the updated plan.

        The plan also records the fingerprint of the nats-server's key.
        """
        now, uuid = self.timing.now(), machine.uuid
        if private := keys_to_certify(self.installed, plan, machine, now):
            plan, certificates = certify_services(self._store, uuid, public_keys(private), now=now)
            self._install(make_key_pairs(private, certificates))
        # Record the fingerprint immediately. The other nats-servers reject a new key until they
        # have it.
        if with_nats_key(plan, uuid, self.installed) == plan:
            return plan
        return self._store.change(lambda plan: with_nats_key(plan, uuid, self.installed))

    def _keys_due(self, plan: Plan, machine: Machine) -> dict[Service, str]:
        """Return the private keys that need certificates; none during a backoff delay."""
        now = self.timing.now()
        return (
            keys_to_certify(self.installed, plan, machine, now) if self.timing.may_request else {}
        )

    def _install(self, keys: ServiceKeys) -> None:
        self.files.replace(keys)
        self.installed = self.files.recover()
        log.info("machine.certificates_installed", services=[*map(str, keys)])


def _agent_certificate(keys: ServiceKeys) -> str:
    return keys[Service.AGENT].certificate if Service.AGENT in keys else ""
