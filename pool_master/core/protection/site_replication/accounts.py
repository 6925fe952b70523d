"""API methods for this pool's accounts at its recovery sites.

The event log contains only the names of the sites, never the credentials.
"""

from dataclasses import dataclass

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, Audit, map_of, secret_call, shell_call
from shared.xenapi.enums import Role


@call(
    secret_call,
    of="pool",
    name="set_site_account",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_ADMIN,
    errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SetSiteAccount:
    """vmpool extension: set the account with which this pool replicates to another pool.

    An empty map removes the account. The keys are `server` (the other pool's masters,
    comma-separated), `user`, `password`, `known_as` (this pool's name in the other pool) and
    `authority` (the PEM certificates that authenticate those masters). Masters store the account
    outside the event log, which records only its name in other_config:site-accounts.
    """

    name: str
    value: dict[str, str]


@call(
    secret_call,
    of="pool",
    name="get_site_account",
    audit=Audit.SECRET,
    role=Role.POOL_ADMIN,
    returns=map_of(STRING, STRING),
    errors=("OPERATION_NOT_ALLOWED",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetSiteAccount:
    """vmpool extension: return this pool's account in another pool, for replication jobs."""

    name: str


@call(shell_call, of="pool", name="get_ca_certificates", returns=STRING, role=Role.READ_ONLY)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetAuthority:
    """vmpool extension: return the PEM certificates that authenticate this pool's masters.

    The result is empty if the pool does not use TLS.
    """
