"""`vmpool doctor`: checks that query the pool's API from a master's machine."""

import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.storage.pull_crash import (
    PULL_CRASH_ADVICE,
    PULL_CRASH_CAUSE,
    has_pull_bug,
)
from shared.settings.definitions import LIVE_PULL
from shared.storage.sr_types import type_or_default
from vmpool.backup.targets.shares import share_and_location
from vmpool.client.errors import ClientError
from vmpool.client.output import views as view
from vmpool.client.pool_client import open_client
from vmpool.client.settings import CONFIG_FILE, options_from_directory, resolve_target
from vmpool.machine.doctor.file_systems import check_file_systems
from vmpool.machine.doctor.findings import Finding
from vmpool.machine.doctor.luns import check_luns

_NAMES_MAX: Final = 5


def check_pool(directory: Path, host_uuid: str = "") -> Iterator[Finding]:
    """Report degraded, disconnected or crash-prone hosts, and subjects assumed to be groups.

    The pool is the one in the client configuration in `directory`. Nothing is reported if that
    configuration is missing, or if an API call fails. The file systems of the backup stores, and of
    the SRs of this machine's host `host_uuid`, are checked too.
    """
    if not (directory / CONFIG_FILE).exists():
        return
    kinds = ("network", "PIF", "host", "host_metrics", "subject", "SR", "PBD", "pool")
    try:
        with open_client(resolve_target(options_from_directory(directory))) as client:
            records = {kind: client.call(f"{kind}.get_all_records") for kind in kinds}
    except ClientError:
        return  # Other checks report the cause.
    subjects, hosts = records["subject"], records["host"]
    lost = view.lost_hosts(hosts, records["host_metrics"])
    for host, names in view.missing_networks(
        records["network"], records["PIF"], hosts, lost
    ).items():
        advice = (
            "check `vmpool alert list` for the cause; to connect the host's own network, "
            f"run `vmpool network bridge` on {host}"
        )
        yield Finding("error", f"{host} is not connected to {', '.join(names)}", advice)
    yield from check_luns(records, lost)
    yield from check_conditions(hosts)
    for pool in records["pool"].values():
        yield from check_live_pulls(hosts, pool["other_config"])
    yield from check_assumed_groups(subjects)
    yield from check_mac_addresses(hosts, records["PIF"])
    yield from check_file_systems(*storage_directories(records, host_uuid))


def storage_directories(records: Mapping[str, Any], host_uuid: str) -> tuple[list[str], list[str]]:
    """Return the directories of a host's SRs for disks, and those of the pool's backup stores."""
    srs = []
    for pbd in records["PBD"].values():
        host, sr = records["host"].get(pbd["host"]), records["SR"].get(pbd["SR"])
        if host and sr and host["uuid"] == host_uuid and type_or_default(sr["type"]).has_files:
            srs.append(type_or_default(sr["type"]).parse(pbd["device_config"]).location)
    schedules = (x for pool in records["pool"].values() for x in pool["backup_schedules"].items())
    stores = (share_and_location(x.get("target", ""), name)[1] for name, x in schedules)
    return srs, [x for x in stores if x.startswith("/")]


def check_mac_addresses(
    hosts: Mapping[str, Mapping[str, Any]], pifs: Mapping[str, Mapping[str, Any]]
) -> Iterator[Finding]:
    """Report the hosts whose bridges share a MAC address on one network.

    systemd derives the addresses of new bridges and bonds from /etc/machine-id. A switch takes two
    LACP bonds with the same address for one system.
    """
    users: dict[tuple[str, str], set[str]] = {}
    for pif in pifs.values():
        has_uplink = pif["currently_attached"] and (pif["physical"] or int(pif["VLAN"]) >= 0)
        if has_uplink and pif["MAC"] and pif["host"] in hosts:
            users.setdefault((pif["network"], pif["MAC"]), set()).add(pif["host"])
    groups = {frozenset(refs): mac for (_, mac), refs in users.items() if len(refs) > 1}
    for refs, mac in groups.items():
        names = join_truncated(sorted(hosts[ref]["name_label"] for ref in refs), _NAMES_MAX)
        yield Finding(
            "warning",
            f"the hosts {names} have the same MAC address {mac}, which can disrupt their traffic",
            "see docs/how-to/deploy.md#install-on-identical-machines",
        )


def check_conditions(hosts: Mapping[str, Mapping[str, Any]]) -> Iterator[Finding]:
    """Report each condition of these hosts that degrades or blocks VMs, or is about a disk."""
    for host in hosts.values():
        for condition in host["conditions"].values():
            if condition["effect"] in {"degraded", "blocked"} or condition["dependency"] == "disk":
                text = f"on {host['name_label']}, {condition['text']}"
                yield Finding("error", text, "see docs/how-to/runbook/host-degraded.md")


def check_live_pulls(
    hosts: Mapping[str, Mapping[str, Any]], settings: Mapping[str, str]
) -> Iterator[Finding]:
    """Report the hosts whose QEMU can crash in a live pull, if the pool's settings force those."""
    names = sorted(x["name_label"] for x in hosts.values() if has_pull_bug(x["software_version"]))
    if names and LIVE_PULL.value_in(settings) == "on":
        where = join_truncated(names, _NAMES_MAX)
        text = f"monitoring tools can crash guests on {where}: {PULL_CRASH_CAUSE}"
        yield Finding("warning", text, PULL_CRASH_ADVICE)


def check_assumed_groups(subjects: Mapping[str, Mapping[str, Any]]) -> Iterator[Finding]:
    """Report each subject that is treated as a group only because its type was not specified."""
    for subject in subjects.values():
        if subject["is_group"] and "subject-is-group" not in subject["other_config"]:
            name = subject["subject_identifier"]
            word = shlex.quote(name)
            commands = f"`vmpool user add-group {word}`, or `vmpool user create {word} --external`"
            yield Finding(
                "warning",
                f"{name} is treated as a group of the LDAP directory or identity provider: a user "
                "with that name gets no role from it",
                f"specify its type: run `vmpool user destroy {word}`, then {commands}",
            )
