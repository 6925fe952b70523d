"""`vmpool doctor` flags exactly the things that other users can read or forge."""

import os
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from host_agent.config import AgentConfig
from host_agent.config import load_config as load_agent
from host_agent.core.incoming_migration.calls import REFUSAL
from pool_master.config import MasterConfig
from pool_master.config import load_config as load_master
from shared.protocol.messages import HostNetwork
from vmpool.machine.config.certificate_authority import (
    CERTIFICATE_LIFETIME_DAYS,
    Authority,
    public_key_of,
)
from vmpool.machine.config.machine_files import Identity, machine_files
from vmpool.machine.config.plan import Machine, admit, new_plan, revoke
from vmpool.machine.doctor.disks import check_disks
from vmpool.machine.doctor.examination import (
    check_agent_encryption,
    check_api_encryption,
    check_certificate,
    check_log_redundancy,
    check_migration_endpoint,
    check_mount_options,
    check_nats_encryption,
    check_networks,
    check_required_tools,
    examine,
)
from vmpool.machine.doctor.local_master import check_api_port
from vmpool.machine.doctor.luns import check_lun_packages, check_luns
from vmpool.machine.doctor.qemu import assess_confinement, assess_directory_access


def test_the_generated_configuration_has_no_security_risks(tmp_path: Path) -> None:
    machine, identity = Machine(name="n1", address="10.0.0.1"), Identity.new()
    plan = admit(new_plan("lab", 1), machine)
    for path, content in machine_files(plan, machine, identity, {}).items():
        (tmp_path / path.name).write_bytes(content)
    agent = load_agent(tmp_path / "agent.toml", environment={})
    master = load_master(tmp_path / "master.toml", environment={})
    nats = (tmp_path / "nats.conf").read_text()
    assert [
        *check_agent_encryption(agent),
        *check_api_encryption(master),
        *check_nats_encryption(nats),
    ] == []
    assert [*check_nats_encryption(nats.replace("\ntls {", "\nallow_non_tls: true\ntls {"))]


def test_an_old_configuration_has_four_security_risks() -> None:
    agent = AgentConfig(
        pool="lab", nats_urls=("nats://n1:4222",), migrate_uri="qemu+tls://n1/system"
    )
    master = MasterConfig(listen="0.0.0.0:80", tls="off", nats_urls=("nats://n1:4222",))
    found = [*check_agent_encryption(agent), *check_api_encryption(master)]
    assert [finding.level for finding in found] == ["warning"] * 4
    assert all(finding.advice for finding in found)


def test_a_pool_on_loopback_needs_no_encryption() -> None:
    agent = AgentConfig(pool="lab", nats_urls=("nats://127.0.0.1:1",), peer_listen="127.0.0.1")
    assert [*check_agent_encryption(agent), *check_api_encryption(MasterConfig())] == []


def test_a_shared_directory_that_follows_symlinks_is_a_risk() -> None:
    assert [*check_mount_options("/srv/vms", os.ST_NODEV | 0x2000 | os.ST_NOSUID)] == []
    (found,) = check_mount_options("/srv/vms", os.ST_NODEV)
    assert found.advice.endswith("`mount -o remount,nosymfollow /srv/vms`")


@pytest.mark.parametrize(("days_left", "level"), [(200, "ok"), (20, "error"), (-1, "error")])
def test_a_certificate_that_was_not_renewed_is_found(
    tmp_path: Path, days_left: int, level: str
) -> None:
    file = tmp_path / "certificate.pem"
    file.write_text(Authority.create("lab").sign(("n1",), public_key_of(Identity.new().tls)))
    now = datetime.now(UTC) + timedelta(days=CERTIFICATE_LIFETIME_DAYS - days_left)
    assert [finding.level for finding in check_certificate(str(file), now)] == [level]


def test_a_single_point_of_failure_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "plan.json"
    assert [*check_log_redundancy(file)] == []
    plan = new_plan("lab", 3)
    for name in ("n1", "n2", "n3"):
        plan = admit(plan, Machine(name=name, address=name))
    lost = revoke(plan, plan.machines[2])
    for held, expected in ((plan, []), (replace(plan, arbiter="n1"), ["ok"]), (lost, ["error"])):
        file.write_bytes(msgspec.json.encode(held))
        assert [each.level for each in check_log_redundancy(file)] == expected


def test_no_further_master_is_advised_while_the_log_is_being_replicated(tmp_path: Path) -> None:
    plan, file = replace(new_plan("lab", 3), arbiter="n1"), tmp_path / "plan.json"
    advice = []
    for name in ("n1", "n2", "n3"):
        plan = admit(plan, Machine(name=name, address=name))
        file.write_bytes(msgspec.json.encode(plan))
        advice += [each.advice for each in check_log_redundancy(file)]
    assert ["pool join" in each for each in advice] == [True, True, False]


def test_a_machine_in_no_pool_is_told_how_to_join_one(tmp_path: Path) -> None:
    assert "vmpool pool join" in examine(tmp_path)[0].advice


def test_a_machine_whose_vms_reach_no_network_is_told_how_to_connect_them() -> None:
    (found,) = check_networks([HostNetwork(bridge="virbr0")])
    assert (found.level, "vmpool network bridge" in found.advice) == ("error", True)
    bridges = [HostNetwork(bridge="virbr0"), HostNetwork(bridge="br0", device="eth0")]
    for passes, level in ((True, "ok"), (False, "error")):
        (found,) = check_networks(bridges, lambda *_, passes=passes: passes)
        assert (found.level, "br0 (eth0)" in found.text) == (level, True)


def test_a_migration_endpoint_that_allows_administration_is_a_risk() -> None:
    for why, level in (("", "warning"), (f"error: {REFUSAL}", "ok"), ("no route", "error")):

        def answer(_uri: str, _command: str, why: str = why) -> str:
            return why

        assert [x.level for x in check_migration_endpoint("qemu+tls://n1/system", answer)] == [
            level
        ]
    assert [*check_migration_endpoint("", lambda *_: "")] == []


def test_another_process_on_the_api_port_is_not_mistaken_for_vmpool() -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as other:
        thread = threading.Thread(target=other.serve_forever)
        thread.start()
        (found,) = check_api_port(other.server_port, "vmpool-master", has_tls=False)
        other.shutdown()
        thread.join()
    assert (found.level, found.text.split()[:2]) == ("error", ["another", "process"])
    (found,) = check_api_port(other.server_port, "vmpool-master")
    assert found.text.startswith("nothing listens on the API port")


def test_the_directory_that_blocks_qemu_is_named() -> None:
    """As after a strict umask, where all others on the way are open."""
    folder, door = "/var/lib/vmpool/storage", Path("/var/lib/vmpool")
    (found,) = assess_directory_access([folder, "/srv/iso"], lambda each: each != door)
    assert (found.level, found.advice.split("`")[1]) == ("error", f"chmod o+x {door}")


def test_missing_tools_are_named_with_their_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert [each.advice.split("`")[1] for each in check_required_tools("qemu:///system")] == [
        "apt-get install qemu-utils",
        "apt-get install swtpm-tools",
    ]
    assert [*check_required_tools("simulated:/tmp?host=a")] == []
    (san,) = check_lun_packages("qemu:///system")
    assert {"lvm2", "multipath-tools", "sg3-utils", "open-iscsi"} <= {
        *san.text.split("`")[1].split()
    }


@pytest.mark.parametrize(
    ("capabilities", "is_attached", "text"),
    [
        ([], False, "h1 lacks the packages or the version of vmpool for san"),
        (["sr-lvmohba"], False, "h1 is not connected to san"),
        (["sr-lvmohba"], True, "h1 has failed paths to san: b"),
    ],
)
def test_a_host_with_a_faulty_connection_to_a_lun_is_named(
    capabilities: list[str], is_attached: bool, text: str
) -> None:
    pbd = {"host": "h", "SR": "s", "currently_attached": is_attached, "paths": {"a": 1, "b": 0}}
    records: dict[str, Any] = {
        "host": {"h": {"name_label": "h1", "capabilities": capabilities}},
        "SR": {"s": {"name_label": "san", "type": "lvmohba"}},
        "PBD": {"p": pbd},
    }
    assert [finding.text for finding in check_luns(records, lost=())] == [text]
    assert [*check_luns(records, lost=("h",))] == []


def test_a_failed_disk_is_reported_and_all_others_are_listed(tmp_path: Path) -> None:
    files = {
        "sda/size": 937_703_088,
        "sda/device/model": "Samsung SSD 870 ",
        "sda/device/state": "running",
        "sda/queue/rotational": 0,
        "sda/device/power/runtime_status": "suspended",
        "sdb/size": 937_703_088,
        "sdb/device/state": "offline",
        "sr0/size": 2_048,
        "sr0/device/state": "running",
        "loop0/size": 2_048,
        "md0/size": 937_703_088,
        "md0/md/degraded": 1,
        "md0/md/raid_disks": 2,
    }
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert [(each.level, each.text) for each in check_disks(tmp_path)] == [
        ("error", "the RAID array md0 is missing 1 of 2 disks"),
        ("ok", "disk sda: 447 GiB, Samsung SSD 870, SSD. It has an unknown health: it is asleep"),
        ("error", "the disk sdb is offline"),
    ]


PROFILE = "libvirt-0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"


@pytest.mark.parametrize(
    ("model", "label", "is_permissive", "level"),
    [
        ("apparmor", f"{PROFILE} (enforce)", False, "ok"),
        ("apparmor", f"{PROFILE} (complain)", False, "warning"),
        ("apparmor", "libvirtd (enforce)", False, "warning"),
        ("apparmor", "unconfined", False, "warning"),
        ("selinux", "system_u:system_r:svirt_t:s0:c1,c2", False, "ok"),
        ("selinux", "system_u:system_r:svirt_t:s0:c1,c2", True, "warning"),
        ("none", None, False, "warning"),
    ],
)
def test_unconfined_guests_are_reported(
    model: str, label: str | None, level: str, *, is_permissive: bool
) -> None:
    capabilities = f"<host><secmodel>\n<model>{model}</model></secmodel></host>"
    labels = {"web": label} if label else {}
    (found,) = assess_confinement(capabilities, labels, is_permissive=is_permissive)
    assert found.level == level


def test_the_pool_of_an_earlier_build_is_the_only_finding(tmp_path: Path) -> None:
    (tmp_path / "plan.json").write_text('{"pool": "lab", "format": 1}')
    (tmp_path / "agent.toml").write_text('storage_folder = "/srv/vms"')
    (finding,) = examine(tmp_path)
    assert "before vmpool 0.2.0" in finding.text
    assert "upgrade.md" in finding.advice
