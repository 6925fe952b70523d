"""`vmpool doctor`: checks that this host's frame filter is active."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.config import AgentConfig
from host_agent.core.networks.links import Links, guest_only_bridges
from host_agent.shell.hypervisors import uses_frame_filter
from host_agent.shell.networks.enforcement import (
    FilterStatus,
    loaded_digest,
    read_links,
    read_status,
)
from vmpool.machine.doctor.findings import Finding

# The agent may be replacing the rules at this moment.
RETRY_DELAY_S: Final = 1.0
_RISK: Final = "guests can claim the addresses of the pool's machines"


def check_frame_filter(config: AgentConfig) -> Iterator[Finding]:
    """Check the kernel's frame filter rules, and the bridges' IPv6 router advertisements.

    The rules in the kernel must be those that the agent has loaded. A failed check of the rules is
    repeated once after RETRY_DELAY_S. Nothing is reported if the agent uses no frame filter.
    """
    if not uses_frame_filter(config):
        return
    finding = assess_filter_status(read_status(Path(config.data_dir)), loaded_digest())
    if finding.level != "ok":
        time.sleep(RETRY_DELAY_S)
        finding = assess_filter_status(read_status(Path(config.data_dir)), loaded_digest())
    yield finding
    with suppress(OSError):  # `ip` has failed.
        yield from assess_advertisements(read_links(()))


def assess_advertisements(links: Links) -> Iterator[Finding]:
    """Report the bridges whose only address comes from an IPv6 router advertisement.

    Guests may send advertisements in a network in which no host has an address. Bridges that only
    guests or containers use are skipped.
    """
    closed = guest_only_bridges(links, created=(), in_use=())
    for bridge in links.bridges:
        # The ports of a bridge for containers lead to no other host.
        is_for_containers = all(port.kind == "veth" for port in links.uplinks(bridge))
        if bridge in closed or bridge.configured or is_for_containers:
            continue
        yield Finding(
            "warning",
            f"{bridge.name} is open to guests only because it has an address from an IPv6 router"
            " advertisement, which a guest may have sent",
            f"if the host does not use this network, set `net.ipv6.conf.{bridge.name}.accept_ra = 0`"
            f" in /etc/sysctl.d, and run `ip -6 address flush dev {bridge.name}`",
        )


def assess_filter_status(status: FilterStatus | None, digest: str) -> Finding:
    """Return a finding that says whether the frame filter is loaded and protects the whole pool.

    `status` is the status that the agent has stored, or None if there is none. `digest` identifies
    the rules in the kernel, and must equal the digest in `status`.
    """
    if status is not None and status.error:
        return Finding(
            "warning",
            f"the frame filter cannot be loaded, so {_RISK}: {status.error.splitlines()[0]}",
            "run `apt-get install nftables`, and use a kernel with nftables support for bridges",
        )
    if status is None or not digest or digest != status.digest:
        return Finding(
            "warning",
            f"the frame filter is not in force, so {_RISK}",
            "run `systemctl restart vmpool-agent`, which loads the filter",
        )
    if not status.protects_pool:
        return Finding(
            "warning",
            "the frame filter protects only the addresses of this host",
            "update all hosts to this version, and check that the pool has a leader",
        )
    return Finding("ok", "the frame filter keeps guests from claiming the pool's addresses")
