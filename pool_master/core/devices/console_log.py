"""The API method that returns a guest's earlier serial output, which its hosts store.

See docs/design/guests.md#consoles.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.lookup import vm_of
from pool_master.core.schema.datamodel import STRING, Audit, secret_call
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.process.control_characters import sanitize_line
from shared.protocol.codec import EPOCH
from shared.protocol.requests.console_log import TAIL_BYTES_MAX, ConsoleLogTail, plain_text
from shared.schedules.time_zones import format_time
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import VmRef

# The number of hosts whose output is shown, and of unresponsive hosts that are named.
HOSTS_SHOWN_MAX: Final = 4
_TIME_S_MAX: Final = 2**33


@call(
    secret_call,
    name="get_console_log",
    audit=Audit.OWN_EVENT,
    of="VM",
    role=Role.VM_OPERATOR,
    returns=STRING,
    errors=("HANDLE_INVALID", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetConsoleLog:
    """vmpool extension: return the end of the VM's serial output, in any power state.

    The result is plain text, with up to 64 KiB from each of the last hosts that ran the VM. The
    access is recorded in the event log.
    """

    self: VmRef


def decide_console_log_read(pool: Pool, ref: VmRef) -> list[ev.Event]:
    """Return the event that records a request for a VM's console log.

    Raises:
        HandleInvalid: the VM does not exist.
        OperationNotAllowed: the VM is a control domain.
    """
    if vm_of(pool, ref).is_control_domain:
        raise OperationNotAllowed("the output of a host's own console is not stored")
    return [ev.ConsoleLogRead(vm=ref)]


def format_console_log(vm: Vm, tails: Sequence[tuple[Host, ConsoleLogTail | None]]) -> str:
    """Return the hosts' output as plain text with a heading for each host, oldest first.

    The VM's current host is last. A first line names the hosts whose tail is None, because they did
    not respond. The hosts' responses are not trusted.
    """
    missing = [host.name_label for host, tail in tails if tail is None]
    found = [(host, tail) for host, tail in tails if tail is not None and tail.data]
    found.sort(key=lambda each: (each[0].ref == vm.resident_on, each[1].written_at_s))
    # Hosts that share their `console_directory` return the same output.
    found = list({tail.data: (host, tail) for host, tail in found}.values())
    sections = []
    if missing:
        sections.append(_heading(f"no response from {join_truncated(missing, HOSTS_SHOWN_MAX)}"))
    for host, tail in found[-HOSTS_SHOWN_MAX:]:
        written_at = EPOCH + timedelta(seconds=min(max(tail.written_at_s, 0), _TIME_S_MAX))
        title = f"output on {host.name_label} until {format_time(written_at, seconds=True)}"
        sections.append(_heading(title) + plain_text(tail.data[-TAIL_BYTES_MAX:]))
    return "\n".join(sections)


def _heading(text: str) -> str:
    return f"--- {sanitize_line(text)} ---\n"


def obsolete_logs(pool: Pool, owners: Mapping[str, str]) -> dict[str, str]:
    """Return those of a host's log owners, by VM UUID, whose VMs no longer exist."""
    return {
        vm_uuid: owner
        for vm_uuid, owner in owners.items()
        if (vm := pool.vm_of_uuid(vm_uuid)) is None or owner != vm.ref
    }
