"""The persistent state of a host's frame filter, and the decisions that follow from it.

A storage server or a master can be a guest of the pool, and its frames must pass. Before a server's
address is protected for the first time, the host therefore probes for it on every port of its
bridge. A guest is recognized as the server only if no other port answers. Neither the guest agent
nor the MAC address of a VIF is consulted, and an address that is protected is never checked again.
The guest may then claim that server's addresses, and is still filtered against all others.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from ipaddress import ip_address

from msgspec import Struct
from msgspec.structs import replace

from host_agent.core.networks.segments import Ip
from shared.protocol.guest_networks import GuestNic
from shared.protocol.requests.frame_filter import Attachment, FilterPolicy, SyncFrameFilter


class Tap(Struct, frozen=True):
    """The owner of a tap device. `is_foreign` marks a domain that the pool does not manage."""

    nic: GuestNic
    is_foreign: bool = False


class FilterState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The data that the filter needs after a restart while no leader is reachable.

    Attributes:
        policy: The last policy from a leader.
        hosts: The attachments of the other hosts that are protected.
        servers: The protected addresses of servers, each with the MAC addresses that answered.
        serving_vms: By address, the guests that are servers, until the leader has recorded them.
        resolved: The addresses of each host name at the last successful lookup.
        twins: For each bridge, the host's other interfaces on the same LAN.
        addressed: The bridges on which the host has had an address.
        protects_pool: Other machines' addresses are protected. This is never reset.
    """

    policy: FilterPolicy = FilterPolicy()
    hosts: dict[str, tuple[Attachment, ...]] = {}
    servers: dict[str, tuple[str, ...]] = {}
    serving_vms: dict[str, str] = {}
    resolved: dict[str, tuple[str, ...]] = {}
    twins: dict[str, tuple[str, ...]] = {}
    addressed: tuple[str, ...] = ()
    protects_pool: bool = False

    @property
    def server_macs(self) -> dict[Ip, tuple[str, ...]]:
        """`servers` with parsed addresses."""
        return {ip_address(text): macs for text, macs in self.servers.items()}

    def is_exempt(self, tap: Tap) -> bool:
        """Return whether the frames of a tap device pass unfiltered.

        That is the case if the pool does not manage its domain, or if the policy exempts its NIC.
        """
        return tap.is_foreign or tap.nic in self.policy.exempt

    def allowed_addresses(self, tap: Tap) -> set[Ip]:
        """Return the protected addresses that a filtered tap device may claim.

        These are the addresses that the policy allows for its NIC, and those for which its VM is in
        `serving_vms`. Invalid addresses are skipped.
        """
        texts = [address for nic, address in self.policy.allowed if nic == tap.nic]
        texts += [address for address, vm in self.serving_vms.items() if vm == tap.nic.vm_uuid]
        addresses = set()
        for text in texts:
            with suppress(ValueError):
                addresses.add(ip_address(text))
        return addresses


def apply_sync_request(state: FilterState, request: SyncFrameFilter) -> FilterState:
    """Return the filter's state with the request's policy, if the request has one.

    The addresses that the leader has acknowledged are removed from `serving_vms`. New addresses in
    the policy are protected only after the next survey of the network. That removal also happens if
    the request has no policy.
    """
    serving = {ip: vm for ip, vm in state.serving_vms.items() if ip not in request.acknowledged}
    return replace(state, policy=request.policy or state.policy, serving_vms=serving)


def reported_hosts(state: FilterState, own_uuid: str) -> dict[str, tuple[Attachment, ...]]:
    """Return the network interfaces of the other hosts in the leader's policy, by host UUID.

    If the policy has no data for a host, its last known interfaces are used.
    """
    return {
        uuid: state.hosts.get(uuid, ()) if attachments is None else attachments
        for uuid, attachments in state.policy.hosts.items()
        if uuid != own_uuid
    }


def find_serving_vms(
    owners: Mapping[Ip, Mapping[str, str]], taps: Mapping[str, Tap], *, new: Collection[Ip]
) -> dict[str, str]:
    """Return the `new` addresses for which only one guest answers, each with the VM's uuid.

    `owners` lists the ports on which each address was claimed. A guest that the pool does not
    manage never qualifies.
    """
    serving = {}
    for address, ports in owners.items():
        claimants = [taps.get(port) for port in ports]
        vms = {tap.nic.vm_uuid if tap and not tap.is_foreign else "" for tap in claimants}
        if address in new and len(vms) == 1 and "" not in vms:
            serving[str(address)] = vms.pop()
    return serving
