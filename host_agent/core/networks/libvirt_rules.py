"""Checks the firewall rules that libvirt has created for VIF locks and for its networks."""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from host_agent.core.networks.desired_state import VirtualNetwork

# libvirt's iptables chains, as (table, parent, chain), in the order in which it inserts the jumps.
BASE_CHAINS: Final = (
    ("filter", "INPUT", "LIBVIRT_INP"),
    ("filter", "OUTPUT", "LIBVIRT_OUT"),
    ("filter", "FORWARD", "LIBVIRT_FWO"),
    ("filter", "FORWARD", "LIBVIRT_FWI"),
    ("filter", "FORWARD", "LIBVIRT_FWX"),
    ("nat", "POSTROUTING", "LIBVIRT_PRT"),
    ("mangle", "POSTROUTING", "LIBVIRT_PRT"),
)


@lru_cache(maxsize=1)
def parse_chains(saved: str) -> Mapping[str, list[str]]:
    """Return the rules of each chain of the table `nat` in the output of `ebtables-save`."""
    chains: dict[str, list[str]] = {}
    for line in _tables(saved).get("nat", "").splitlines():
        name, _, rule = line.removeprefix("-A ").partition(" ")
        if line.startswith(":"):
            chains[name[1:]] = []
        elif line.startswith("-A "):
            chains.setdefault(name, []).append(rule.strip())
    return chains


def _tables(saved: str) -> dict[str, str]:
    return {x.partition("\n")[0]: x for x in f"\n{saved}".split("\n*")}


def lock_rules(chains: Mapping[str, list[str]], tap: str) -> dict[str, list[str]]:
    """Return the chains of a tap device's VIF lock, or none if they are incomplete.

    In each of vmpool's locks, the root chains and all chains for the guest's own frames end with a
    rule that drops. Only the last rule of a chain can be unconditional.
    """
    roots = f"libvirt-I-{tap}", f"libvirt-O-{tap}"
    if any(rule not in chains.get(hook, ()) for hook, rule in _jumps(tap).items()):
        return {}
    targets = (rule.rpartition(" ")[2] for root in roots for rule in chains.get(root, ()))
    own = {x: chains.get(x, []) for x in (*roots, *(x for x in targets if x in chains))}
    for name, rules in own.items():
        if not rules or not (name.startswith("O-") or rules[-1].endswith("-j DROP")):
            return {}
        if any(rule in {"-j ACCEPT", "-j RETURN", "-j DROP"} for rule in rules[:-1]):
            return {}
    return own


def restore_script(
    current: Mapping[str, list[str]], lock: Mapping[str, list[str]], tap: str
) -> str:
    """Return the input for `ebtables-restore` that adds a lock, or "" if a part of it remains."""
    if not lock or any(name in current for name in lock):
        return ""
    lines = ["*nat", *(f":{name} ACCEPT" for name in lock)]
    lines += [f"-A {name} {rule}" for name, rules in lock.items() for rule in rules]
    lines += [f"-A {hook} {rule}" for hook, rule in _jumps(tap).items()]
    return "\n".join([*lines, ""])


def _jumps(tap: str) -> dict[str, str]:
    return {
        "PREROUTING": f"-i {tap} -j libvirt-I-{tap}",
        "POSTROUTING": f"-o {tap} -j libvirt-O-{tap}",
    }


def base_chain_repairs(saved: str) -> list[tuple[str, ...]]:
    """Return the iptables arguments that add the BASE_CHAINS that `iptables-save` has not listed."""
    tables = _tables(saved)
    repairs: list[tuple[str, ...]] = []
    for table, parent, chain in BASE_CHAINS:
        if f":{chain} " not in tables.get(table, ""):
            repairs.append(("--table", table, "--new-chain", chain))
        if f"-A {parent} -j {chain}\n" not in tables.get(table, ""):
            repairs.append(("--table", table, "--insert", parent, "--jump", chain))
    return repairs


def has_network_rules(listing: str, bridge: str, network: VirtualNetwork, *, version: int) -> bool:
    """Return whether a network has its rules for isolation, forwarding and NAT for an IP version.

    `listing` is libvirt's nftables table if the network uses that, or else from `iptables-save`.
    """
    subnets = [str(x.network) for x in network.addresses if x.version == version]
    lines = [{*x.lower().replace('"', "").split()} for x in listing.splitlines()]

    def count(*words: str) -> int:
        return sum({x.lower() for x in words} <= line for line in lines)

    routed = subnets if network.mode in {"nat", "route"} else []
    translated = subnets if (network.mode, version) == ("nat", 4) else []
    return (
        (network.uses_nftables or not base_chain_repairs(listing))
        and count(bridge, "reject") >= 2  # One rule for each direction.
        and all(count(bridge, x, "accept") >= 2 for x in routed)
        and all(count(x, "masquerade") + count(x, "snat") >= 3 for x in translated)  # TCP, UDP, IP
    )
