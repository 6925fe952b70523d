"""Lists the machines of a pool in the order of a rolling update.

A host and a master with the same address are one machine. The leader is updated last, because a
newer master takes the leadership only when no older master is running.
"""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

from shared.protocol.package_versions import to_debian_version, version_key
from shared.settings.definitions import EVACUATED_FOR_UPDATE
from shared.xenapi.errors import OperationNotAllowed

LEADER_STATE: Final = "leader"
UNREACHABLE: Final = "unreachable"
# With no more hosts than this, no failover plan holds while one reboots. With no more masters, a
# reboot can cost the quorum.
SMALL_POOL: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A machine of the pool, as seen by a rolling update.

    Attributes:
        versions: the vmpool versions of its agent and its master.
        system: the release and architecture of its package, such as debian12_amd64. Empty if the
            machine does not install packages itself.
        host: the reference of its host, or "" if it runs no guests.
        is_enabled: whether its host is enabled.
        state: the state of its master in pool.get_masters, or "" if it has no reachable master.
        has_master: whether it has a master, even an unreachable one, and so may store the log.
        is_evacuated: whether an update has migrated its VMs away.
    """

    name: str
    address: str
    versions: frozenset[str]
    system: str
    host: str = ""
    is_enabled: bool = False
    state: str = ""
    has_master: bool = False
    is_evacuated: bool = False

    def is_at_version(self, version: str) -> bool:
        """Return whether all vmpool services of the machine have this version."""
        return self.versions == {version}


def machines_in_update_order(
    hosts: Mapping[str, Mapping[str, Any]], masters: Mapping[str, Mapping[str, str]]
) -> list[Machine]:
    """Return the pool's machines: first plain hosts, then standby masters, then the leader.

    `hosts` is the result of host.get_all_records, and `masters` that of pool.get_masters.
    Unreachable masters are ignored.
    """
    masters_by_address = {
        master["address"]: (name, master)
        for name, master in masters.items()
        if master["state"] != UNREACHABLE  # it may have been removed long ago
    }
    machines, master_addresses = [], {master["address"] for master in masters.values()}
    for ref, host in hosts.items():
        _, master = masters_by_address.pop(host["address"], ("", {}))
        software = host["software_version"]
        version = software.get("vmpool", "")
        machines.append(
            Machine(
                name=host["name_label"],
                address=host["address"],
                versions=frozenset({version, master.get("version", version)}),
                system=software.get("system", ""),
                host=ref,
                is_enabled=host["enabled"],
                state=master.get("state", ""),
                has_master=host["address"] in master_addresses,
                is_evacuated=EVACUATED_FOR_UPDATE.key in host["other_config"],
            )
        )
    machines += [
        Machine(
            name=name,
            address=address,
            versions=frozenset({master["version"]}),
            system=master["system"],
            state=master["state"],
            has_master=True,
        )
        for address, (name, master) in masters_by_address.items()
    ]
    return sorted(
        machines, key=lambda each: (each.state == LEADER_STATE, each.state != "", each.name)
    )


def next_batch(machines: Sequence[Machine], version: str, size_max: int) -> list[Machine]:
    """Return the machines that an update handles next, concurrently; none if it is complete.

    `machines` are in update order. Updated hosts that are still evacuated come first, because their
    return frees capacity. A machine with a master is always updated alone, so that the event log
    keeps its quorum. A change of the leader changes the order, so hosts that are already evacuated
    precede the other machines.
    """
    if updated := [x for x in machines if x.is_evacuated and x.is_at_version(version)]:
        return updated
    pending = [x for x in machines if not x.is_at_version(version)]
    pending.sort(key=lambda x: not x.is_evacuated)
    return list(takewhile(lambda x: not x.has_master, pending[:size_max])) or pending[:1]


def assert_updatable(machines: Sequence[Machine], version: str, systems: Container[str]) -> None:
    """Check that the packages of `version`, built for `systems`, can update all machines.

    Raises:
        OperationNotAllowed: a machine that needs the update has no matching package, or all
            machines have a newer version.
    """
    # A version that is older than that of only some machines rolls back a partial update.
    oldest = oldest_version(machines)
    if version_key(oldest) > version_key(version):
        raise OperationNotAllowed(
            f"cannot downgrade to {version}: all machines have {oldest} or newer"
        )
    for each in machines:
        if not each.is_at_version(version) and each.system not in systems:
            raise OperationNotAllowed(
                f"{each.name}: {missing_package_advice(version, each.system)}"
            )


def oldest_version(machines: Sequence[Machine]) -> str:
    """Return the oldest version of any vmpool service on these machines."""
    return min((version for each in machines for version in each.versions), key=version_key)


def missing_package_advice(version: str, system: str) -> str:
    """Return the error text for a machine that the packages of `version` cannot update.

    `system` is the machine's platform, such as debian12_amd64, or "" if it does not install
    packages.
    """
    if system:
        return (
            f"there is no package for {system.replace('_', ' on ')}; add "
            f"vmpool_{to_debian_version(version)}+{system}.deb"
        )
    return (
        "the machine does not install packages itself (it may be a container or a clone, or has "
        f"never responded); update it to {version} manually first"
    )
