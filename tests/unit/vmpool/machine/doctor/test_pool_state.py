"""`vmpool doctor` reports the risks that the pool's records show."""

from shared.storage.drivers.directory import mount_point_of
from vmpool.machine.doctor.pool_state import (
    check_assumed_groups,
    check_live_pulls,
    check_mac_addresses,
    storage_directories,
)


def test_a_subject_from_before_users_and_groups_were_told_apart_is_named() -> None:
    subjects = {
        "old": {"subject_identifier": "admins", "is_group": True, "other_config": {}},
        "said": {
            "subject_identifier": "staff",
            "is_group": True,
            "other_config": {"subject-is-group": "true"},
        },
        "own": {"subject_identifier": "anna", "is_group": False, "other_config": {}},
    }
    (finding,) = check_assumed_groups(subjects)
    assert finding.text.startswith("admins ")
    assert "vmpool user create admins --external" in finding.advice


def test_the_hosts_whose_qemu_can_crash_in_a_pull_are_named_if_pulls_are_forced() -> None:
    versions = {"a": "7.2.22", "b": "10.0.9", "c": "10.0.10", "d": "11.1.4", "e": "simulated"}
    hosts = {
        name: {"name_label": name, "software_version": {"hypervisor": version}}
        for name, version in versions.items()
    }
    (finding,) = check_live_pulls(hosts, {"live-pull": "on"})
    assert " on a, b: " in finding.text
    assert "Debian 13" in finding.advice
    assert not [*check_live_pulls(hosts, {})]


def test_hosts_with_the_same_mac_address_on_a_network_are_named_once() -> None:
    pifs = {
        host + network: {"host": host, "network": network, "MAC": mac}
        | {"currently_attached": True, "physical": host != "f", "VLAN": "-1"}
        for host, mac in {
            "a": "02:01",
            "b": "02:01",
            "c": "02:02",
            "d": "",
            "e": "",
            "f": "02:01",
        }.items()
        for network in ("bond", "vlan")
    }
    (finding,) = check_mac_addresses({name: {"name_label": name} for name in "abcdef"}, pifs)
    assert "hosts a, b have" in finding.text


def test_only_this_hosts_disk_directories_and_directory_stores_are_examined() -> None:
    kinds, targets = ("file", "iso", "lvm"), ("/backups", "nas:/backups", "s3:https://a/b")
    records = {
        "host": {name: {"uuid": name} for name in "ab"},
        "SR": {kind: {"type": kind} for kind in kinds},
        "PBD": {
            host + kind: {
                "host": host,
                "SR": kind,
                "device_config": {"location": f"/{host}/{kind}"},
            }
            for host in "ab"
            for kind in kinds
        },
        "pool": {
            "": {
                "backup_schedules": {
                    name: {"target": x} for name, x in zip(("a", "", "c"), targets, strict=True)
                }
            }
        },
    }
    assert storage_directories(records, "a") == (
        ["/a/file"],
        ["/backups", mount_point_of("nas:/backups")],
    )
