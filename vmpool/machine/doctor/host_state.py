"""`vmpool doctor`: checks the host state of the running guests, even if no agent runs."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from host_agent.shell.drift.checks import find_drift
from host_agent.shell.drift.snapshot import Snapshot, process_uuid, read_pool_bridges
from pool_master.core.rules.formatting import join_truncated
from vmpool.machine.doctor.findings import Finding

# A NIC may be changing at this moment.
RETRY_DELAY_S: Final = 1.0
LISTED_VMS_MAX: Final = 10


def check_host_state(data_directory: Path) -> Iterator[Finding]:
    """Report each fault that affects a running guest and lasts for RETRY_DELAY_S."""
    try:
        if earlier := _affected_guests(data_directory):
            time.sleep(RETRY_DELAY_S)
        faults = _affected_guests(data_directory) if earlier else {}
    except OSError as error:
        yield Finding("warning", f"the running VMs cannot be checked: {error}", "run this as root")
        return
    for text in filter(earlier.__contains__, faults):
        yield Finding(
            "error",
            f"{text}; this affects {join_truncated(sorted(faults[text]), LISTED_VMS_MAX)}",
            "if vmpool-agent has not repaired this within 30 s, see docs/reference/host-state.md",
        )


def _affected_guests(data_directory: Path) -> dict[str, set[str]]:
    """Return the names of the affected guests, by the text of the fault."""
    host, found = Snapshot(pool_bridges=read_pool_bridges(data_directory)), dict[str, set[str]]()
    names = {guest.uuid: guest.name for guest in host.guests}
    names |= {process_uuid(domain): domain for domain in host.unreadable}
    for finding in find_drift(host) if names else ():
        for fault in finding.faults if finding.vms else ():
            found.setdefault(fault.text, set()).update(names[x] for x in finding.vms)
    return found
