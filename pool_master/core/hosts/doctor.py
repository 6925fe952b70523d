"""API methods that run the checks of `vmpool doctor` on the machines of hosts."""

from dataclasses import dataclass
from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, map_of, ref_to, set_of, shell_call
from shared.xenapi.enums import Role
from shared.xenapi.refs import HostRef

_FINDINGS: Final = set_of(map_of(STRING, STRING))


@call(
    shell_call,
    name="get_findings",
    returns=_FINDINGS,
    role=Role.POOL_OPERATOR,
    errors=("CANNOT_CONTACT_HOST", "HANDLE_INVALID"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetHostFindings:
    """vmpool extension: check a host's machine for faults and security exposures.

    Each finding has the keys level, text and advice. The level is ok, warning (exposed to others)
    or error (a fault). The call takes up to 40 s if other machines do not respond to the host.
    """

    host: HostRef


@call(
    shell_call,
    of="pool",
    name="get_findings",
    returns=map_of(ref_to("host"), _FINDINGS),
    role=Role.POOL_OPERATOR,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetFindings:
    """vmpool extension: return the result of host.get_findings for every host.

    A host that does not respond gets a finding that reports this.
    """
