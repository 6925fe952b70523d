"""The requests, responses and join token of the membership protocol.

A token contains a master's address, the fingerprint of the pool's CA, and a secret. The fingerprint
lets a machine authenticate the master before it sends the secret.
"""

from dataclasses import dataclass
from typing import Final, Self

from msgspec import Struct

from shared.xenapi.patching import PackageReport
from vmpool.machine.config.plan import DeployError, Installation, Plan, Revoked

JOIN_PATH: Final = "/v2/join"
MEMBER_PATH: Final = "/member"
STORAGE_PATH: Final = "/storage"
PACKAGE_PATH: Final = "/package"
# A master's machine serves this path on the membership port, and other machines on API_PORT.
REVOCATIONS_PATH: Final = "/revocations"
API_PORT: Final = 443
# The HTTP statuses for a revoked and an unknown machine. Every other rejection has the status 403.
STATUS_REVOKED: Final = 410
STATUS_UNKNOWN: Final = 401


class UnknownMachine(DeployError):
    """The master's plan has no entry for this machine."""


REFUSALS: Final[dict[int, type[DeployError]]] = {
    STATUS_REVOKED: Revoked,
    STATUS_UNKNOWN: UnknownMachine,
}


@dataclass(frozen=True, slots=True)
class JoinToken:
    """The argument of `vmpool pool join`, in the form ADDRESS/FINGERPRINT/SECRET."""

    address: str
    fingerprint: str
    secret: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text form of a token.

        Raises:
            DeployError: the text is not a token.
        """
        parts = text.strip().split("/")
        if len(parts) != 3 or not all(parts):
            raise DeployError(
                "invalid token: copy the complete token that `vmpool pool token` prints"
            )
        return cls(*parts)

    def __str__(self) -> str:
        return f"{self.address}/{self.fingerprint}/{self.secret}"


class JoinRequest(Struct, kw_only=True):
    """A new machine's request to join, with the token's secret, its address and public keys.

    `service_keys` are the public TLS keys by service name.
    """

    secret: str
    name: str
    address: str
    host_key: str
    master_key: str
    service_keys: dict[str, str]
    is_host: bool = True


class StorageRequest(Struct, kw_only=True):
    """A request for the pool's shared storage, from a machine that is about to join.

    `master_key` identifies a machine that has already used the token in an interrupted join.
    """

    secret: str
    master_key: str


class StorageResponse(Struct, kw_only=True):
    """The pool's shared directory or NFS share (SERVER:/PATH); "" if there is none."""

    folder: str


class MemberRequest(Struct, kw_only=True):
    """A member's request for the current plan and, optionally, for new certificates.

    Attributes:
        address: the member's current address.
        failed: the installation that has failed on the member, if any.
        service_keys: the keys to be signed, as in `JoinRequest`.
        needs_proxy: the member is about to install an update, and apt may download dependencies.
        membership: the member's proof, after the master has responded that it does not know it.
        packages: a report for the pool. Masters of 0.3.0 ignore it.
    """

    uuid: str
    address: str = ""
    failed: Installation | None = None
    service_keys: dict[str, str] = {}
    needs_proxy: bool = False
    membership: str = ""
    packages: PackageReport | None = None


class MemberResponse(Struct, kw_only=True):
    """The part of the plan that a machine may read, and its new certificates.

    The certificates are for the request's `service_keys`, by service name. `proxy` is the pool's
    HTTP proxy with its password, for a member that has requested it during its update.
    """

    uuid: str
    plan: Plan
    service_certificates: dict[str, str] = {}
    proxy: dict[str, str] = {}
    has_recorded_packages: bool = False
