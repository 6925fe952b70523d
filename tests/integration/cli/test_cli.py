"""The real `vmpool` as a child process, against a real pool of two simulated hosts."""

import asyncio
import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from host_agent.core.domains.hardware_xml import FREE_PORTS
from shared.messaging.bus import BusUnavailable
from shared.messaging.rate_limit import PERIOD_S
from shared.messaging.topics import Topics
from shared.protocol.codec import encode
from shared.protocol.messages import LeaseRequest
from shared.protocol.version import PROTOCOL_VERSION
from tests.support.cli import (
    COMMAND_TIMEOUT_S,
    argv,
    create_vm,
    environment,
    json_output,
    refusal,
    reset_sigint,
    vmpool,
)
from tests.support.pool import WAIT_TIMEOUT_S, RunningPool, running_pool, until
from tests.support.vms import vm_record
from vmpool.cli.completion import SOURCES
from vmpool.client.errors import ApiError
from vmpool.client.log_location import locate_log, log_connection
from vmpool.client.pool_client import open_client
from vmpool.client.settings import options_from_directory, resolve_target
from vmpool.machine.config.machine_files import MASTER, MASTER_DATA
from vmpool.machine.config.machines import load_or_create_plan

pytestmark = pytest.mark.nats


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("cli"), hosts=2) as running:
        yield running


def test_a_terminal_without_utf_8_shows_what_it_can(pool: RunningPool) -> None:
    create_vm(pool, "K\u00fcche\u2026")
    has_ascii = environment(pool.data, PYTHONIOENCODING="ascii")
    for words, shown in (
        (["--help"], "vmpool"),
        (["status"], "live"),
        (["vm", "list"], "K?che?"),
        (["vm", "list", "--json"], r"K\u00fcche\u2026"),
    ):
        assert shown in subprocess.check_output(argv(*words), env=has_ascii, encoding="ascii")


def test_a_running_vm_grows_immediately_and_shrinks_at_its_next_reboot(pool: RunningPool) -> None:
    vmpool(pool, "vm", "create", "resized")
    vmpool(pool, "vm", "start", "resized")
    grown = json_output(pool, "vm", "memory", "resized", "1G", "1G")
    assert (grown["memory"], grown["pending_changes"]) == (1 << 30, {})
    output = vmpool(pool, "vm", "set", "resized", "--memory", "512M", "--vcpus", "2").stdout
    assert "2 VCPUs" in output
    assert "Memory cannot be removed" in output
    assert "at the next start" in vmpool(pool, "vm", "show", "resized").stdout
    assert "resize pending" in vmpool(pool, "vm", "list").stdout
    vmpool(pool, "vm", "pause", "resized")
    assert "Still pending" in vmpool(pool, "vm", "unpause", "resized").stderr
    with open_client(resolve_target(options_from_directory(pool.data))) as client:
        client.call("VM.hard_reboot", grown["ref"])
        record = client.call("VM.get_record", grown["ref"])
        assert (int(record["memory_static_max"]), record["pending_changes"]) == (512 << 20, {})
        client.call("VM.hard_shutdown", grown["ref"])
        client.call("VM.destroy", grown["ref"])


def test_a_machine_that_answers_is_not_removed_as_a_dead_one(pool: RunningPool) -> None:
    """It is said at once, and not when its lease has not ended in two minutes."""
    with pool.session() as api:
        (host,), (of_pool,) = api.host.get_by_name_label("host1"), api.pool.get_all()
        machines = {api.host.get_uuid(host): {"name": "host1", "needed": ""}}
        api.pool.set_machines(of_pool, machines)
        assert "it still responds" in refusal(
            pool, "host", "remove", "host1", "--dead", "I think so"
        )
        assert api.host.get_enabled(host)
        api.pool.set_machines(of_pool, {})


def test_a_support_bundle_has_everything_but_the_secrets(pool: RunningPool, tmp_path: Path) -> None:
    vmpool(pool, "user", "create", "ann", "--role", "vm-admin", stdin="a long passphrase\n")
    token = vmpool(pool, "token", "create", "robot", "--role", "read-only").stdout.split()[-1]
    bundle = tmp_path / "bundle.tar.gz"
    # given: a log that says too much
    (pool.data / "logs" / "talkative.log").write_text(f"login with {pool.password}, then {token}\n")
    create_vm(pool, "joining", "--kernel", "/boot/k", "--args", "root=/dev/vda1 join=hunter2")
    vmpool(pool, "support-bundle", str(bundle))
    assert bundle.stat().st_mode & 0o077 == 0
    with tarfile.open(bundle) as archive:
        files = {x.name.partition("/")[2]: archive.extractfile(x).read() for x in archive}  # type: ignore[union-attr]
    assert {"versions.json", "doctor.json", "pool/host.json", "pool/events.json"} <= {*files}
    assert f"configuration{pool.data}/master/{MASTER}" in files
    assert b"login with [removed], then [removed]" in files[f"logs{pool.data}/logs/talkative.log"]
    plan = load_or_create_plan(pool.data, "vmpool", masters=1)
    secrets = [pool.password, token, "a long passphrase", "hunter2", *plan.nats_passwords.values()]
    log = b"".join(
        path.read_bytes() for path in (pool.data / "master" / MASTER_DATA).glob("log.sqlite*")
    )
    hashes = re.findall(rb"\$(?:scrypt|sha256)\$[\w=,+/$]+", log)
    assert len({*hashes}) >= 2, "of a password and a token"
    secrets += [each.decode() for each in hashes]
    everything = b"".join(files.values())
    assert [secret for secret in secrets if secret.strip().encode() in everything] == []


# --- VMs, hosts, tasks


def test_a_vm_lives_from_create_to_destroy(pool: RunningPool) -> None:
    uuid = create_vm(pool, "life", "--vcpus", "2", "--kernel", "/boot/k", "--args", "console=ttyS0")
    shown = json_output(pool, "vm", "show", "life")
    assert (shown["uuid"], shown["power_state"]) == (uuid, "Halted")
    assert (shown["memory_static_max"], shown["VCPUs_max"]) == (96 * 2**20, 2)
    assert (shown["PV_kernel"], shown["PV_args"]) == ("/boot/k", "console=ttyS0")

    assert (
        json_output(pool, "vm", "start", "life", "--on", "host1", "--paused")["power_state"]
        == "Paused"
    )
    assert json_output(pool, "vm", "unpause", uuid)["power_state"] == "Running"
    assert json_output(pool, "vm", "migrate", "life", "--to", "host2")["host"] == "host2"
    assert json_output(pool, "vm", "pause", uuid[:8])["power_state"] == "Paused"
    assert json_output(pool, "vm", "reboot", "life", "--force")["power_state"] == "Running"
    assert json_output(pool, "vm", "stop", "life")["power_state"] == "Halted"
    assert json_output(pool, "vm", "destroy", "life")["destroyed"] is True
    assert "there is no VM" in refusal(pool, "vm", "show", "life")


def test_a_vm_is_copied_reverted_and_given_a_larger_disk(pool: RunningPool) -> None:
    create_vm(pool, "origin", "--disk", "8MiB")
    vmpool(pool, "vm", "snapshot", "origin", "before")
    vmpool(pool, "vm-param-set", "uuid=origin", "name-description=changed")
    assert json_output(pool, "vm", "revert", "before")["name"] == "origin"
    assert json_output(pool, "vm", "show", "origin")["name_description"] == ""

    twins = [json_output(pool, "vm", how, "origin", how)["uuid"] for how in ("clone", "copy")]

    def count_disks() -> list[int]:
        names = [disk["name_label"] for disk in json_output(pool, "vdi", "list")]
        return [names.count(f"{vm} disk") for vm in ("origin", "clone", "copy")]

    until(lambda: count_disks() == [2, 1, 1], what="the disk that the revert replaced is deleted")
    disk = vmpool(pool, "vbd-list", f"vm-uuid={twins[0]}", "params=vdi-uuid", "--minimal").stdout
    vmpool(pool, "vdi-param-set", f"uuid={disk.strip()}", "name-label=origin disk")
    several = refusal(pool, "vdi", "resize", "origin disk", "16MiB")
    assert "(of clone)" in several
    assert "(of origin)" in several
    assert json_output(pool, "vdi", "resize", disk.strip(), "16MiB")["virtual_size"] == 16 * 2**20
    assert "a disk can only grow" in refusal(pool, "vdi", "resize", disk.strip(), "12MiB")
    vmpool(pool, "vm", "start", twins[0])
    assert json_output(pool, "vdi", "resize", disk.strip(), "24MiB")["virtual_size"] == 24 * 2**20
    earlier = json_output(pool, "vm", "clone", "before", "as it was")["uuid"]
    assert json_output(pool, "vm", "start", earlier)["power_state"] == "Running"


def test_users_are_shown_the_current_state(pool: RunningPool) -> None:
    create_vm(pool, "plain")
    assert vmpool(pool, "vm", "start", "plain", "--on", "host2").stdout.startswith(
        "plain is Running on host2 ("
    )
    listed = vmpool(pool, "vm", "list").stdout
    (line,) = (line for line in listed.splitlines() if line.startswith("plain "))
    assert line.split()[:6] == ["plain", "Running", "host2", "1", "96", "MiB"]
    assert vmpool(pool, "vm", "stop", "plain", "--force").stdout.startswith("plain is Halted (")


def test_several_vms_are_started_together_although_one_of_them_fails(pool: RunningPool) -> None:
    for name in ("first", "stuck", "last"):
        create_vm(pool, name)
    vmpool(pool, "vm-param-set", "uuid=stuck", "blocked-operations:start=under repair")
    began = vmpool(pool, "vm", "start", "first", "stuck", "last", code=1)
    assert [line.split(" on ")[0] for line in began.stdout.splitlines()] == [
        "first is Running",
        "last is Running",
    ]
    assert "stuck: OPERATION_BLOCKED" in began.stderr
    assert "1 of 3 VMs" in began.stderr
    assert "no VM" in refusal(pool, "vm", "stop", "first", "nobody", "--force")
    assert json_output(pool, "vm", "show", "first")["power_state"] == "Running"
    vmpool(pool, "vm", "protect", "first", "last", "--priority", "best-effort")
    assert json_output(pool, "vm", "show", "last")["ha_restart_priority"] == "best-effort"


def test_a_tag_selects_the_vms_to_which_a_command_applies(pool: RunningPool) -> None:
    tags = {"fleet-a": "fleet", "fleet-b": "fleet/web", "fleet-c": "fleets", "fleet-t": "fleet"}
    with pool.session() as api:
        vms = {x: api.VM.create(vm_record(x, tags=[tag])) for x, tag in tags.items()}
        api.VM.set_is_a_template(vms["fleet-t"], True)
        api.VM.start(vms["fleet-a"], False, False)

    assert [x["name"] for x in json_output(pool, "vm", "start", "--tag", "fleet")] == ["fleet-b"]
    assert json_output(pool, "vm", "resume", "--tag", "fleet") == []
    assert "no VM has the tag 'flet'" in refusal(pool, "vm", "stop", "--tag=fleet", "--tag=flet")
    assert "--tag" in refusal(pool, "vm", "stop", code=2)
    assert len(json_output(pool, "vm", "poweroff", "fleet-a", "--tag", "fleet", "-y")) == 2

    snapshots = json_output(pool, "vm", "snapshot", "--tag", "fleet", "before")
    vmpool(pool, "vm", "start", "fleet-a")
    destroy = ("vm", "destroy", "--tag", "fleet", "--disks")
    assert "1 VM (fleet-b)" in vmpool(pool, *destroy, code=1).stderr
    assert [x["name_label"] for x in json_output(pool, *destroy, "--yes")] == ["fleet-b"]
    with pool.session() as api:
        existing = {*api.VM.get_all()}
        assert [x["ref"] in existing for x in snapshots] == [True, False]
        api.VM.hard_shutdown(vms["fleet-a"])
        for vm in (snapshots[0]["ref"], *existing.intersection(vms.values())):
            api.VM.destroy(vm)


def test_snapshots_with_one_name_can_be_told_apart(pool: RunningPool) -> None:
    uuids = [create_vm(pool, name) for name in ("mail", "shop")]
    vmpool(pool, "vm", "snapshot", "mail", "shop", "base")
    ambiguous = refusal(pool, "vm", "revert", "base")
    assert "(of mail, 20" in ambiguous
    assert "(of shop, 20" in ambiguous
    vmpool(pool, "vm", "snapshot", "mail", "tried")
    assert "shop has no snapshot 'tried'" in refusal(pool, "vm", "revert", "shop", "tried")
    vmpool(pool, "vm", "revert", "mail", "base")
    vmpool(pool, "vm", "snapshot", "mail", "kept")
    lines = vmpool(pool, "vm", "list", "--snapshots").stdout.splitlines()
    tree = [x.partition(" mail ")[0].rstrip() for x in lines if " mail " in f"{x} "]
    assert [x.removesuffix("mail").rstrip() for x in tree] == [
        *("base", "├─ tried", "└─ kept", "   (current state)")
    ]
    assert "├─ tried, 20" in vmpool(pool, "vm", "show", "mail").stdout
    vmpool(pool, "vm", "destroy", "shop/base", "--disks")
    places = [x["snapshot"] for x in json_output(pool, "vm", "list", "--snapshots")]
    assert [x["is_current"] for x in places if x["vm"] in uuids] == [False, True, False]

    with pool.session() as api:
        task = api.Async.VM.start(api.VM.get_by_uuid(uuids[1]), False, False)
        until(lambda: api.task.get_status(task) == "success", what="the VM has started")
    assert re.search(r"shop +\d{4}-\d\d-\d\d \S+ UTC +success", vmpool(pool, "task", "list").stdout)
    vmpool(pool, "vm", "poweroff", "shop")
    vmpool(pool, "vm", "destroy", *uuids, "--disks", "--yes")


def test_the_storage_and_networks_are_shown(pool: RunningPool) -> None:
    (default,) = (sr for sr in json_output(pool, "sr", "list") if sr["is_default"])
    listed = vmpool(pool, "sr", "list").stdout.splitlines()
    assert listed[1].startswith(f"{default['name_label']} default"), "the default comes first"
    assert "host1, host2" in listed[1]
    (isos,) = (sr for sr in json_output(pool, "sr", "list") if sr["content_type"] == "iso")
    assert "cannot store VM disks" in vmpool(pool, "sr", "default", isos["uuid"], code=2).stderr
    assert "Disks in" in vmpool(pool, "sr", "scan", isos["uuid"]).stdout
    assert "host1, host2" in vmpool(pool, "network", "list").stdout

    host = vmpool(pool, "host-list", "name-label=host2", "--minimal").stdout.strip()
    words = (f"sr-uuid={isos['uuid']}", f"host-uuid={host}", "--minimal")
    pbd = vmpool(pool, "pbd-list", *words).stdout.strip()
    vmpool(pool, "pbd-unplug", f"uuid={pbd}")
    assert f"host2 cannot use {isos['name_label']}" in vmpool(pool, "status").stdout
    assert "host2 can use" in vmpool(pool, "sr", "plug", isos["uuid"]).stdout
    assert "cannot use" not in vmpool(pool, "status").stdout


def test_a_vms_disk_is_in_the_storage_that_was_chosen(pool: RunningPool) -> None:
    """Where each host has its own, all VMs would be on the first one's otherwise."""
    slow = vmpool(pool, "sr-create", "name-label=slow", "type=nfs", "device-config:location=/slow")
    create_vm(pool, "archive", "--disk", "8MiB", "--sr", "slow")
    (disk,) = (x for x in json_output(pool, "vdi", "list") if x["name_label"] == "archive disk")
    there = vmpool(pool, "vdi-list", f"sr-uuid={slow.stdout.strip()}", "--minimal").stdout
    assert there.strip() == disk["uuid"]


def test_a_network_is_created_on_a_vlan_of_all_hosts_and_destroyed(pool: RunningPool) -> None:
    made = json_output(pool, "network", "create", "office", "--vlan", "5", "--mtu", "1400")
    (shown,) = (x for x in json_output(pool, "network", "list") if x["uuid"] == made["uuid"])
    assert (shown["hosts"], shown["unconnected_hosts"]) == (["host1", "host2"], [])
    with pool.session() as api:
        vlans = api.VLAN.get_all_records().values()
        assert [vlan["tag"] for vlan in vlans] == ["5", "5"]
        assert [api.PIF.get_MTU(vlan["untagged_PIF"]) for vlan in vlans] == ["1400", "1400"]
        # As other clients do it, and wait for the result.
        other = api.network.create({"name_label": "other"})
        trunk = next(iter(vlans))["tagged_PIF"]
        vlan = api.VLAN.create(trunk, "6", other)
        assert api.VLAN.get_tagged_PIF(vlan) == trunk
        assert api.PIF.get_currently_attached(api.VLAN.get_untagged_PIF(vlan))
        wide = api.network.create({"name_label": "wide", "MTU": "60000"})
        api.pool.create_VLAN_from_PIF(trunk, wide, "7")
    assert "does not support an MTU of 60000" in refusal(pool, "network", "plug", "wide")
    assert "No additional host" in vmpool(pool, "network", "plug", "office").stdout
    assert "MTU" in refusal(pool, "network", "create", "wrong", "--mtu", "20")
    assert "4095" in refusal(pool, "network", "create", "wrong", "--vlan", "4095")
    bonded = json_output(pool, "network", "create", "storage", "--bond", "eth8", "--bond", "eth9")
    assert bonded["unconnected_hosts"] == []
    twice = refusal(pool, "network", "create", "wrong", "--bond", "eth8", "--bond", "eth9")
    assert "no host has eth8 and eth9 available" in twice
    for name in ("office", "other", "wide", "storage"):
        vmpool(pool, "network", "destroy", name)
    (left,) = json_output(pool, "network", "list")
    assert left["bridge"] == "xenbr0"


def test_a_record_comes_from_json_and_options_win(pool: RunningPool) -> None:
    record = {"name_label": "from-json", "memory_static_max": 2**27, "tags": ["a"], "VCPUs_max": 4}
    words = ("vm", "create", "--from-json", "-", "--vcpus", "2", "--json")
    uuid = json.loads(vmpool(pool, *words, stdin=json.dumps(record)).stdout)["uuid"]
    shown = json_output(pool, "vm", "show", uuid)
    assert (shown["name_label"], shown["tags"], shown["VCPUs_max"]) == ("from-json", ["a"], 2)
    assert shown["memory_dynamic_max"] == 2**27
    assert "not JSON" in vmpool(pool, *words, stdin="{", code=2).stderr


async def test_a_host_that_asks_to_join_is_shown_with_the_command_that_admits_it(
    pool: RunningPool,
) -> None:
    stranger = "5fa7b0c2-0000-4000-8000-000000000001"
    request = LeaseRequest(host=stranger, journal="j", epoch=1, protocol=PROTOCOL_VERSION)
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        log_connection(locate_log(str(pool.data), None), "a stranger") as bus,
    ):
        # Resend as an agent does: other hosts' requests can use up the rate-limited subscription.
        while True:
            with suppress(BusUnavailable):
                await bus.request(Topics("vmpool").lease(stranger), encode(request), timeout_s=10.0)
                break
            await asyncio.sleep(PERIOD_S)
    advice = f"Add its host with `vmpool host add {stranger}`"
    for words in (("host", "list"), ("status",)):
        done = await asyncio.to_thread(vmpool, pool, *words)
        assert advice in " ".join((done.stdout + done.stderr).split())


def test_hosts_are_listed_disabled_enabled_and_added(pool: RunningPool) -> None:
    rows = {row["name"]: row for row in json_output(pool, "host", "list")}
    assert rows["host1"]["is_live"] is rows["host2"]["is_live"] is True
    assert json_output(pool, "host", "disable", "host1")["is_enabled"] is False
    assert "disabled" in vmpool(pool, "host", "list").stdout
    assert "HOST_DISABLED" in refusal(
        pool, "vm", "start", create_vm(pool, "homeless"), "--on", "host1"
    )
    assert json_output(pool, "host", "enable", "host1")["is_enabled"] is True
    assert "HOST_IS_LIVE" in refusal(pool, "host", "forget", "host1")

    added = json_output(
        pool, "host", "add", "0f0f0f0f-aaaa-4bbb-8ccc-000000000000", "--name", "spare"
    )
    assert (added["name"], added["is_live"]) == ("spare", False)
    assert "host unreachable" not in vmpool(pool, "status").stdout
    assert json_output(pool, "host", "show", "spare")["state"] == "joining"
    assert json_output(pool, "host", "forget", "spare")["forgotten"] is True


def test_every_command_that_reads_can_show_the_pool_as_it_was(pool: RunningPool) -> None:
    name = create_vm(pool, "early")
    (created,) = json_output(pool, "audit", "--vm", name, "--type", "VmCreated")
    vmpool(pool, "vm", "start", name)
    then = ("--at", created["sequence"])
    assert json_output(pool, *then, "vm", "show", name)["power_state"] == "Halted"
    assert vmpool(pool, *then, "status").stdout
    assert "a past state" in refusal(pool, *then, "vm", "stop", name, "--force")
    vmpool(pool, "vm", "stop", name, "--force")


def test_json_output_does_not_confirm_that_a_host_is_dead(pool: RunningPool) -> None:
    assert "--yes" in refusal(pool, "host", "declare-dead", "host1", "--reason", "off", "--json")


def test_a_host_whose_guests_are_all_the_pools_has_none_to_adopt(pool: RunningPool) -> None:
    create_vm(pool, "own")
    vmpool(pool, "vm", "start", "own", "--on", "host1")
    said = vmpool(pool, "host", "adopt", "host1", "--dry-run").stdout
    assert said == "This host has no unmanaged domains.\n"
    assert "no unmanaged domain own" in refusal(pool, "host", "adopt", "host1", "--vm", "own")


def test_a_host_is_evacuated_for_maintenance(pool: RunningPool) -> None:
    name = create_vm(pool, "mover")
    vmpool(pool, "vm", "start", name, "--on", "host1", "--paused")
    (row,) = json_output(pool, "host", "evacuate", "host1", "--check")
    assert (row["vm"], row["error"][0]) == ("mover", "VM_BAD_POWER_STATE")
    assert "mover" in vmpool(pool, "host", "evacuate", "host1", "--check").stdout
    assert "VM_BAD_POWER_STATE" in refusal(pool, "host", "evacuate", "host1")
    vmpool(pool, "vm", "unpause", name)
    assert "All VMs" in vmpool(pool, "host", "evacuate", "host1", "--check").stdout
    home = json_output(pool, "vm", "show", name)["resident_on"]
    for way in ("migrate", "shutdown"):
        assert json_output(pool, "host", "reboot", "host1", "--guests", way)["is_enabled"] is True
        assert json_output(pool, "vm", "show", name)["resident_on"] == home
    evacuated = json_output(pool, "host", "evacuate", "host1", "--batch-size", "2")
    assert (evacuated["vms"], evacuated["is_enabled"]) == (0, False)
    assert json_output(pool, "vm", "show", name)["resident_on"] != ""
    first, second = (vmpool(pool, "host", "enable", "host1") for _ in range(2))
    assert "accepts new VMs" in first.stdout
    assert ["Nothing was changed" in x.stdout + x.stderr for x in (first, second)] == [False, True]
    vmpool(pool, "host-evacuate", "uuid=host1", "evacuate-batch-size=1")
    assert json_output(pool, "host", "enable", "host1")["is_enabled"] is True
    vmpool(pool, "vm", "stop", name, "--force")


def test_a_group_keeps_its_vms_apart_and_says_why_where_it_cannot(pool: RunningPool) -> None:
    assert "Created group web" in vmpool(pool, "group", "create", "web").stdout
    names = [create_vm(pool, f"web{number}") for number in range(3)]
    for name in names:
        assert "is in web." in vmpool(pool, "group", "add-vm", "web", name).stdout
        vmpool(pool, "vm", "start", name)
    (row,) = json_output(pool, "group", "list")
    assert (row["name_label"], row["placement"], len(row["VMs"])) == ("web", "anti_affinity", 3)
    members = json_output(pool, "group", "show", "web")["members"]
    assert {member["host"] for member in members} == {"host1", "host2"}
    assert sorted(member["why"] for member in members) == [
        "",
        *["there are more VMs than hosts"] * 2,
    ]
    alone = next(member for member in members if not member["why"])
    vmpool(pool, "vm", "stop", alone["name"], "--force")
    assert f"--to {alone['host']}" in vmpool(pool, "group", "show", "web").stdout.replace("\n", " ")
    assert "no group" in vmpool(pool, "group", "remove-vm", names[0]).stdout
    assert "--normal cannot be combined" in refusal(
        pool, "group", "create", "x", "--normal", "--strict", code=2
    )
    vmpool(pool, "group", "create", "db", "--together", "--strict")
    assert "is in web, db." in vmpool(pool, "group", "add-vm", "db", names[1]).stdout
    assert "is in web." in vmpool(pool, "group", "remove-vm", names[1], "--from", "db").stdout
    assert "Deleted group" in vmpool(pool, "group", "destroy", "db").stdout
    assert "Deleted group" in vmpool(pool, "group", "destroy", "web").stdout
    for member in members:
        if member is not alone:
            vmpool(pool, "vm", "stop", member["name"], "--force")


def test_status_and_the_list_of_alerts_show_which_alerts_are_active(pool: RunningPool) -> None:
    with pool.session() as xenapi:
        uuid = xenapi.pool.get_uuid(*xenapi.pool.get_all())
        xenapi.message.create("OWN_PROBLEM", 1, "Pool", uuid, "It is broken.")
        assert json_output(pool, "status")["active_alerts"]["OWN_PROBLEM"] == 1
        assert "OWN_PROBLEM" in vmpool(pool, "status").stdout
        assert "OWN_PROBLEM" in vmpool(pool, "alert", "list", "--active").stdout
        xenapi.message.resolve("OWN_PROBLEM", uuid)
    assert "OWN_PROBLEM" not in vmpool(pool, "status").stdout
    assert "OWN_PROBLEM" not in vmpool(pool, "alert", "list", "--active").stdout
    assert json_output(pool, "alert", "list", "--priority", "1")[0]["status"] == "resolved"


def test_status_counts_what_there_is(pool: RunningPool) -> None:
    vmpool(pool, "vm", "start", create_vm(pool, "counted"), "--on", "host1")
    status = json_output(pool, "status")
    assert (status["name"], status["tasks"]) == ("vmpool", [])
    (host,) = (row for row in status["hosts"] if row["name"] == "host1")
    assert host["reserved_memory"] >= 96 * 2**20
    assert status["vms_by_state"]["Running"] >= 1
    text = vmpool(pool, "status").stdout
    assert "host1" in text
    assert " of 64 GiB" in text


def test_the_demo_is_made_once(pool: RunningPool) -> None:
    first, second = json_output(pool, "seed-demo"), json_output(pool, "seed-demo")
    assert [one["created"] for one in first] == [True] * len(first)
    assert [one["created"] for one in second] == [False] * len(first)
    assert [one["uuid"] for one in first] == [one["uuid"] for one in second]
    templates = json_output(pool, "vm", "list", "--templates")
    names = [row["name"] for row in templates]
    assert [name for name in names if name.startswith("demo-")] == ["demo-large", "demo-small"]


def test_tags_select_vms(pool: RunningPool) -> None:
    for name in ("tagged", "plain"):
        create_vm(pool, name)
    for _ in range(2):
        assert json_output(pool, "vm", "add-tag", "tagged", "a", "b")["tags"] == ["a", "b"]
    listed = json_output(pool, "vm", "list", "--tag", "b", "--tag", "c")
    assert [(row["name"], row["tags"]) for row in listed] == [("tagged", ["a", "b"])]
    assert "No VMs match" in vmpool(pool, "vm", "list", "--tag", "c").stdout
    assert "no tag 'B'" in refusal(pool, "vm", "remove-tag", "tagged", "a", "B")
    assert json_output(pool, "vm", "remove-tag", "tagged", "b")["tags"] == ["a"]


def test_nested_tags_widen_lists_but_neither_scopes_nor_failovers(pool: RunningPool) -> None:
    with pool.session() as xenapi:
        uuid = "0b1f7f0e-5c1e-4d0a-9d53-3d6f1c1b7a11"
        xenapi.VM.prepare_replica(uuid, vm_record("nested", tags=["prod/web"]), "rome", False)
        assert [x["name"] for x in json_output(pool, "vm", "list", "--tag", "prod")] == ["nested"]
        errors = vmpool(pool, "site", "failover", "--tag", "prod", code=1).stderr
        assert "nested tags prod/web are not selected" in errors
        assert "no matching replicas" in errors
        scope = ("--role", "vm-operator", "--scope", "tag:prod")
        errors = vmpool(pool, "user", "create", "narrow", "--external", *scope).stderr
        assert "does not include the nested tags prod/web" in errors
        xenapi.VM.destroy(xenapi.VM.get_by_uuid(uuid))


def test_a_reset_needs_a_confirmation_and_reports_each_vm(pool: RunningPool) -> None:
    for name in ("hung", "off"):
        create_vm(pool, name)
    vmpool(pool, "vm", "start", "hung")
    assert "reset-power-state" in refusal(pool, "vm", "reset", "hung")
    failed = json.loads(vmpool(pool, "vm", "reset", "hung", "off", "-y", "--json", code=1).stdout)
    assert [(x["name"], x["power_state"]) for x in failed["results"]] == [("hung", "Running")]
    error = json.loads(vmpool(pool, "vm", "reset", "off", "-y", "--json", code=1).stdout)["error"]
    assert error["code"] == "VM_BAD_POWER_STATE"
    vmpool(pool, "vm", "poweroff", "hung")


def test_eject_keeps_an_image_and_destroy_deletes_it(pool: RunningPool, tmp_path: Path) -> None:
    vm = create_vm(pool, "player")
    for device, name in (("2", "one.iso"), ("3", "two.iso")):
        (tmp_path / name).write_bytes(b"x" * 2**20)
        vmpool(pool, "vdi", "import", str(tmp_path / name), "--name", name)
        vmpool(pool, "vm-cd-add", f"uuid={vm}", f"cd-name={name}", f"device={device}")
    assert "2 (one.iso), 3 (two.iso)" in refusal(pool, "vm", "eject-cd", vm)
    assert json_output(pool, "vm", "eject-cd", vm, "two.iso")["device"] == "3"
    assert "one.iso was ejected" in vmpool(pool, "vm", "eject-cd", vm).stdout
    assert "no CD" in refusal(pool, "vm", "eject-cd", vm)
    assert "--yes" in refusal(pool, "vdi", "destroy", "one.iso")
    assert json_output(pool, "vdi", "destroy", "one.iso", "--yes")["destroyed"]
    assert "there is no VDI" in refusal(pool, "vdi", "destroy", "one.iso", "--yes")
    vmpool(pool, "vdi", "destroy", "two.iso", "--yes")


def test_the_pool_and_its_high_availability_are_shown(pool: RunningPool) -> None:
    assert json_output(pool, "pool", "show")["uuid"] == json_output(pool, "status")["uuid"]
    assert "host1, host2" in vmpool(pool, "pool", "show").stdout
    assert json_output(pool, "ha", "status")["pending_restarts"] == []
    assert "High availability is" in vmpool(pool, "ha", "status").stdout


# --- refusals and exit codes


def test_refusals_are_one_line_with_names_and_code_1(pool: RunningPool) -> None:
    create_vm(pool, "idle")
    create_vm(pool, "twin")
    create_vm(pool, "twin")
    line = refusal(pool, "vm", "stop", "idle")
    assert line == "vmpool: VM_BAD_POWER_STATE: idle is already halted, so nothing was done."
    assert "2 VMs match 'twin'" in refusal(pool, "vm", "start", "twin")
    assert "did you mean idle" in refusal(pool, "vm", "start", "idles")
    create_vm(pool, "huge", "--memory", "900GiB")
    assert "HOST_NOT_ENOUGH_FREE_MEMORY" in refusal(pool, "vm", "start", "huge", "--on", "host1")


def test_a_wrong_command_line_is_code_2(pool: RunningPool) -> None:
    vmpool(pool, "vm", "frobnicate", code=2)
    vmpool(pool, "vm", "migrate", "x", code=2)
    vmpool(pool, "vm-start", "colour=red", code=2)
    vmpool(pool, "vm", "create", "x", "--memory", "lots", code=2)
    vmpool(pool, "audit", "--since", "yesterday", code=2)


def test_a_server_that_is_not_there_is_code_3_and_a_wrong_password_code_1(
    pool: RunningPool, tmp_path: Path
) -> None:
    assert "is the pool running?" in refusal(
        pool, "--server", "http://127.0.0.1:1", "status", code=3
    )
    wrong = tmp_path / "wrong"
    wrong.write_text("wrong\n")
    line = refusal(pool, "--password-file", str(wrong), "status")
    assert "SESSION_AUTHENTICATION_FAILED" in line


def test_one_of_several_servers_is_enough(pool: RunningPool) -> None:
    servers = f"http://127.0.0.1:1,{pool.server}"
    assert json.loads(vmpool(pool, "--server", servers, "status", "--json").stdout)["name"]


def test_local_root_needs_no_password(pool: RunningPool, tmp_path: Path) -> None:
    done = vmpool(pool, "--server", f"unix:{pool.data / 'xapi'}", "status", "--json", data=tmp_path)
    assert json.loads(done.stdout)["name"] == "vmpool"


# --- xe


def test_xes_spellings_do_the_same(pool: RunningPool) -> None:
    uuid = vmpool(pool, "vm-create", "name-label=xe", "memory-static-max=96MiB").stdout.strip()
    vmpool(pool, "vm-start", f"uuid={uuid}", "on=host1")
    listed = vmpool(pool, "vm-list", "params=name-label,power-state", f"uuid={uuid}").stdout
    assert listed == "name-label ( RW)     : xe\n    power-state ( RO): running\n\n\n"
    vmpool(pool, "vm-migrate", "vm=xe", "host=host2")
    host = vmpool(pool, "vm-param-get", f"uuid={uuid}", "param-name=resident-on").stdout
    assert host == vmpool(pool, "host-list", "name-label=host2", "--minimal").stdout
    vmpool(pool, "vm-param-set", f"uuid={uuid}", "name-label=xe2", "other-config:a=b", "tags=x,y")
    shown = json_output(pool, "vm", "show", uuid)
    assert (shown["name_label"], shown["other_config"]["a"]) == ("xe2", "b")
    assert shown["tags"] == ["x", "y"]
    vmpool(pool, "vm-param-remove", f"uuid={uuid}", "param-name=other-config", "param-key=a")
    assert "no key a" in refusal(
        pool, "vm-param-get", f"uuid={uuid}", "param-name=other-config", "param-key=a"
    )
    vmpool(pool, "vm-shutdown", f"uuid={uuid}", "force=true")
    vmpool(pool, "vm-reset-powerstate", f"uuid={uuid}", "--force")
    vmpool(pool, "vm-destroy", f"uuid={uuid}")
    assert vmpool(pool, "vm-list", f"uuid={uuid}", "--minimal").stdout == "\n"
    assert "vmpool" in vmpool(pool, "pool-list").stdout


# --- waiting


def test_ctrl_c_leaves_the_task_running_and_says_so(pool: RunningPool) -> None:
    deaf = {"name_label": "deaf", "platform": {"vmpool-ignores-shutdown": "true"}}
    vmpool(pool, "vm", "create", "--from-json", "-", stdin=json.dumps(deaf))
    vmpool(pool, "vm", "start", "deaf")
    child = subprocess.Popen(
        argv("vm", "stop", "deaf"),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(pool.data),
        preexec_fn=reset_sigint,
    )

    def of_deaf() -> list[dict[str, str]]:
        return [x for x in json_output(pool, "task", "list", "--running") if x["about"] == "deaf"]

    (task,) = until(of_deaf, what="the shutdown is in flight")
    child.send_signal(signal.SIGINT)
    _, remarks = child.communicate(timeout=COMMAND_TIMEOUT_S)
    assert of_deaf()
    assert child.returncode == 130
    assert "Shutting down deaf continues in the background" in remarks
    assert f"vmpool task cancel {task['uuid']}" in remarks
    vmpool(pool, "task", "cancel", task["uuid"])
    until(lambda: not of_deaf(), what="the task has finished")


def test_no_wait_prints_the_task_and_cancel_takes_it(pool: RunningPool) -> None:
    create_vm(pool, "hasty")
    task = json_output(pool, "vm", "start", "hasty", "--on", "host2", "--no-wait")
    ended = {"uuid": task["uuid"], "status": "success"}
    until(
        lambda: any(ended.items() <= row.items() for row in json_output(pool, "task", "list")),
        what="the task succeeds",
    )
    assert json_output(pool, "task", "cancel", task["uuid"])["task"] == task["task"]
    assert json_output(pool, "vm", "show", "hasty")["power_state"] == "Running"


def test_a_terminal_sees_progress_and_colour(pool: RunningPool) -> None:
    create_vm(pool, "colourful")
    master, slave = pty.openpty()
    child = subprocess.Popen(
        argv("vm", "start", "colourful", "--on", "host2"),
        stdout=slave,
        stderr=slave,
        env=environment(pool.data, TERM="xterm-256color", COLUMNS="120"),
    )
    os.close(slave)
    seen = b""
    with open(master, "rb", buffering=0) as terminal:
        try:
            while chunk := terminal.read(4096):
                seen += chunk
        except OSError:
            pass  # the other end is closed: how Linux says the end of a terminal
    assert child.wait(COMMAND_TIMEOUT_S) == 0
    text = seen.decode()
    assert "Starting colourful on host2" in text
    assert "\x1b[32mRunning\x1b[0m on host2" in text


def test_a_declined_revert_keeps_the_changes(pool: RunningPool) -> None:
    create_vm(pool, "draft")
    vmpool(pool, "vm", "snapshot", "draft", "sketch")
    vmpool(pool, "vm-param-set", "uuid=draft", "name-description=changed")
    master, slave = pty.openpty()
    with open(master, "r+b", buffering=0) as keyboard, open(slave, "r+b", buffering=0) as terminal:
        keyboard.write(b"n\n")
        subprocess.run(
            argv("vm", "revert", "sketch"),
            stdin=terminal,
            stderr=terminal,
            env=environment(pool.data),
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert b"all changes to draft since the snapshot sketch" in keyboard.read(4096)
    assert json_output(pool, "vm", "show", "draft")["name_description"] == "changed"


# --- what needs no pool


def test_help_and_completion_need_no_pool(tmp_path: Path) -> None:
    nobody = RunningPool(tmp_path, hosts=0, hypervisor="simulated")
    helped = vmpool(nobody, "--help").stdout
    for command in (
        "status",
        "vm",
        "host",
        "task",
        "events",
        "audit",
        "log",
        "lab",
        "seed-demo",
        "up",
    ):
        assert f" {command} " in helped
    assert "--hypervisor" in vmpool(nobody, "up", "--help").stdout
    assert "_VMPOOL_COMPLETE" in vmpool(nobody, "completion", "bash").stdout
    assert "vm-start" in vmpool(nobody, "xe", "help").stdout.splitlines()
    vmpool(nobody, "completion", "tcsh", code=2)


def test_the_shell_completes_names_from_the_pool(pool: RunningPool) -> None:
    def complete(*words: str) -> list[str]:
        more = {
            "_VMPOOL_COMPLETE": "complete_bash",
            "COMP_WORDS": "\n".join(["vmpool", *words]),
            "COMP_CWORD": str(len(words)),
        }
        done = subprocess.run(
            argv(),
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            env=environment(pool.data, **more),
        )
        return done.stdout.splitlines()

    for name in ("completable (1)", "completable;reboot"):
        create_vm(pool, name)
    # Completion gives up after a short time, which a busy machine can exceed.
    until(
        lambda: complete("vm", "start", "comple") == [r"completable\ \(1\)"],
        what="the harmless name is offered",
    )
    with open_client(resolve_target(options_from_directory(pool.data))) as client:
        given = {"vm": "completable (1)"}
        names = {kind: [*source(client, given)] for kind, source in SOURCES.items()}
    assert "host1" in names["HOST"]
    assert names["MASTER"] == ["master"]


def _others_can_run_it() -> bool:
    """Whether this checkout is where a user without rights can read it."""
    if os.geteuid() != 0 or shutil.which("setpriv") is None:
        return False
    tried = [sys.executable, "-c", "import vmpool.cli.app"]
    done = subprocess.run(["setpriv", "--reuid=65534", *tried], capture_output=True, check=False)
    return done.returncode == 0


@pytest.mark.skipif(
    not _others_can_run_it(), reason="needs root to give it up, and a checkout that others can read"
)
def test_the_lab_says_that_it_needs_root(pool: RunningPool, tmp_path: Path) -> None:
    done = subprocess.run(
        ["setpriv", "--reuid=65534", *argv("lab", "status", "--data", str(tmp_path))],
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
        env=environment(tmp_path),
    )
    assert done.returncode == 1
    assert done.stderr == "vmpool: A lab of libvirt hosts requires root: run this with sudo.\n"


def test_an_edit_of_a_vm_keeps_its_other_values(pool: RunningPool) -> None:
    create_vm(pool, "edited")
    vmpool(pool, "vm", "protect", "edited", "--priority", "best-effort")
    assert (
        json_output(pool, "vm", "protect", "edited", "--order", "2")["ha_restart_priority"]
        == "best-effort"
    )
    vmpool(pool, "vm", "set", "edited", "ready-port=22")
    with open_client(resolve_target(options_from_directory(pool.data))) as client:
        (vm,) = client.call("VM.get_by_name_label", "edited")
        with pytest.raises(ApiError):
            client.set_other_config_key("VM", vm, "ready-port", "70000")
        assert client.call("VM.get_other_config", vm)["ready-port"] == "22"
    vmpool(pool, "vm", "destroy", "edited", "--yes")


def test_a_vm_that_cannot_join_a_schedule_is_named_and_the_others_join(pool: RunningPool) -> None:
    create_vm(pool, "pattern", "--template")
    create_vm(pool, "member")
    vmpool(pool, "schedule", "create", "shared", "--time", "02:00")
    errors = vmpool(pool, "schedule", "add-vm", "shared", "pattern", "member", code=1).stderr
    assert errors.strip().endswith("1 of 2 VMs failed (see the errors above): pattern")
    assert [row["VMs"] for row in json_output(pool, "schedule", "list")] == [["member"]]
    vmpool(pool, "schedule", "destroy", "shared")


def test_devices_are_added_to_and_removed_from_running_and_halted_vms(pool: RunningPool) -> None:
    create_vm(pool, "kiosk", "--disk", "1MiB")
    vmpool(pool, "vm", "rename", "kiosk", "shop")
    with pool.session() as api:
        (vm,) = api.VM.get_by_name_label("shop")
        for verb, is_running in (("poweron", True), ("poweroff", False)):
            vmpool(pool, "vm", verb, "shop")
            disk = json_output(pool, "vm", "add-disk", "shop", "1MiB")
            nic = json_output(pool, "vm", "add-nic", "shop")
            assert api.VBD.get_currently_attached(disk["VBD"]) == is_running
            assert api.VIF.get_currently_attached(nic["ref"]) == is_running
            assert "0 (shop disk), 1 (shop disk 1)" in refusal(pool, "vm", "detach-disk", vm, "7")
            assert "--yes" in refusal(pool, "vm", "destroy-disk", "shop", "1")
            vmpool(pool, "vm", "detach-disk", "shop", "shop disk 1")
            vmpool(pool, "vm", "add-disk", "shop", "--vdi", disk["uuid"])
            vmpool(pool, "vm", "destroy-disk", "shop", "1", "--yes")
            vmpool(pool, "vm", "remove-nic", "shop", nic["MAC"])
            assert disk["ref"] not in api.VDI.get_all()
            assert (len(api.VM.get_VBDs(vm)), len(api.VM.get_VIFs(vm))) == (1, 1)
        (network,) = {api.VIF.get_network(vif) for vif in api.VM.get_VIFs(vm)}
        for device in api.VM.get_allowed_VIF_devices(vm):
            api.VIF.create({"VM": vm, "network": network, "device": device})
    assert "16: remove one with `vmpool vm remove-nic`" in refusal(pool, "vm", "add-nic", "shop")
    vmpool(pool, "vm", "destroy", "shop", "--disks")


def test_a_device_without_a_slot_is_kept_for_the_next_start(pool: RunningPool) -> None:
    with pool.session() as api:
        vm = api.VM.create(vm_record("crowded", platform={"device-model": "q35"}))
        api.VM.start(vm, False, False)
        first = json_output(pool, "vm", "add-nic", "crowded")
        for device in range(1, FREE_PORTS):
            nic = {"VM": vm, "network": api.VIF.get_network(first["ref"]), "device": str(device)}
            api.VIF.plug(api.VIF.create(nic))

        assert "next start" in vmpool(pool, "vm", "add-disk", "crowded", "1MiB").stderr
        last = json_output(pool, "vm", "add-nic", "crowded")
        assert (first["currently_attached"], last["currently_attached"]) == (True, False)

        api.VM.clean_reboot(vm)
        (vbd,) = api.VM.get_VBDs(vm)
        assert api.VBD.get_currently_attached(vbd)
        assert api.VIF.get_currently_attached(last["ref"])
    vmpool(pool, "vm", "poweroff", "crowded")
    vmpool(pool, "vm", "destroy", "crowded", "--disks")


def test_a_disk_that_cannot_be_plugged_is_not_left_behind(
    pool: RunningPool, tmp_path: Path
) -> None:
    create_vm(pool, "remote")
    vmpool(pool, "vm", "start", "remote", "--on", "host1")
    with pool.session() as api:
        (vm,), (host,) = api.VM.get_by_name_label("remote"), api.host.get_by_name_label("host2")
        local = api.SR.create(
            host, {"location": str(tmp_path)}, "0", "own", "", "file", "", False, {}
        )
        assert "VM_REQUIRES_SR" in refusal(pool, "vm", "add-disk", vm, "1MiB", "--sr", local)
        assert api.VM.get_VBDs(vm) == api.VDI.get_by_name_label("remote disk 0") == []
    vmpool(pool, "vm", "poweroff", "remote")
    vmpool(pool, "sr", "forget", "own")


def test_a_halted_vm_is_upgraded_on_request_and_a_snapshot_undoes_it(pool: RunningPool) -> None:
    with pool.session() as api:
        vm = api.VM.create(vm_record("legacy", platform={"hardware-version": "1"}))
        snapshot = api.VM.snapshot(vm, "before the upgrade")
        api.VM.start(vm, False, False)
        assert "Shut the VM down first" in refusal(pool, "vm", "upgrade-hardware", "legacy", "-y")
        api.VM.hard_shutdown(vm)
        assert "USB tablet" in vmpool(pool, "vm", "upgrade-hardware", "legacy", code=1).stderr
        assert api.VM.get_platform(vm)["hardware-version"] == "1"

        vmpool(pool, "vm", "upgrade-hardware", "legacy", "--yes")

        assert "version 3" in vmpool(pool, "vm", "show", "legacy").stdout
        api.VM.revert(snapshot)
        assert api.VM.get_platform(vm)["hardware-version"] == "1"
        api.VM.destroy(snapshot)
        api.VM.destroy(vm)
