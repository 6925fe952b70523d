"""VM.install creates a complete VM, and VM.add_disk an attached disk, or they leave nothing (I55)."""

import asyncio
import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from email import message_from_bytes
from itertools import product
from typing import Any, Final
from unittest.mock import Mock

import pytest

from host_agent.shell.simulated import actions
from pool_master.core.api.classes import method_table
from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import StorageOperationAccepted, VdiCreated
from pool_master.core.vm.installation import steps
from pool_master.shell.http.calls import Call
from pool_master.shell.log.writer import Commit
from pool_master.shell.transfers import cloud_init as seeds
from pool_master.shell.transfers.http import IMPORT_PATH
from shared.protocol.codec import encode
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.installation import UPLOAD_IDLE_TIMEOUT_S, UPLOADS_COMPLETE_KEY, UPLOADS_KEY
from shared.xenapi.refs import NULL
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, Teams, two_teams
from tests.support.ssh_keys import SSH_KEY
from vmpool.simulator.clients.client import Refused
from vmpool.simulator.world.http_requests import HttpRequest, send_request
from vmpool.simulator.world.port import ConnectionDropped

MIB: Final = 1 << 20
NOTHING: Final = "OpaqueRef:0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
RECORD: Final = {"name_label": "new", "memory_static_max": str(256 * MIB)}
EMPTY: Final = {"virtual_size": str(8 * MIB)}
UPLOADED: Final = EMPTY | {"source": "upload"}
PASSWORD: Final = "correct-horse-battery"
CLOUD_INIT: Final = {
    "user_data": b64encode(f"#cloud-config\npassword: {PASSWORD}".encode()).decode()
}
SEED: Final = "new cloud-init"
CLASSES: Final = ("VM", "VDI", "VBD", "VIF", "VTPM", "network")


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made
        made.assert_well("at the end")


def parameters(template: str = NULL, record: Any = RECORD, **given: Any) -> list[Any]:
    defaults: dict[str, Any] = {"disks": [], "CDs": [], "VIFs": [], "options": {}, "cloud_init": {}}
    return [template, record, *(defaults | given).values()]


def install(teams: Teams, *values: Any, **given: Any) -> dict[str, Any]:
    return teams.pool.record("VM", teams.pool.call("VM.install", *parameters(*values, **given)))


def devices(teams: Teams, vm: dict[str, Any], name: str, order: str) -> list[dict[str, Any]]:
    return sorted((teams.pool.record(name, x) for x in vm[f"{name}s"]), key=lambda x: x[order])


def disks(teams: Teams, vm: dict[str, Any]) -> list[dict[str, Any]]:
    vbds = devices(teams, vm, "VBD", "userdevice")
    return [teams.pool.record("VDI", x["VDI"]) for x in vbds if x["type"] == "Disk"]


def objects(teams: Teams) -> set[str]:
    """Return all objects except base images, which a clone leaves for its source."""
    records = (teams.pool.records(name).items() for name in CLASSES)
    return {ref for each in records for ref, record in each if record.get("managed", True)}


def default_template(teams: Teams) -> str:
    return str(teams.pool.call("VM.get_by_name_label", "Other install media")[0])


def wait_for(teams: Teams, task: str, condition: Callable[[Any], object]) -> dict[str, Any]:
    for _ in range(1_000):
        if condition(record := teams.pool.call("task.get_record", task)):
            return dict(record)
        teams.pool.wait(0.1)
    raise AssertionError(teams.pool.call("task.get_record", task))


def ended(teams: Teams, task: str) -> dict[str, Any]:
    return wait_for(teams, task, lambda x: x["status"] not in {"pending", "cancelling"})


def begin_upload(teams: Teams) -> tuple[str, str]:
    """Return the task and the disk of an installation that waits for its upload."""
    task = teams.pool.call("Async.VM.install", *parameters(disks=[EMPTY, UPLOADED]))
    return task, wait_for(teams, task, lambda x: x["other_config"])["other_config"][UPLOADS_KEY]


def upload(teams: Teams, vdi: str, *, disconnect_at: int = 0) -> None:
    request = HttpRequest(
        path=IMPORT_PATH,
        query=f"session_id={teams.pool._ref}&vdi={vdi}",
        parts=(b"data".ljust(CHUNK_BYTES_MAX, b"\0"),) * 2,
        pause_s=1.0,
        is_chunked=True,
        disconnect_at=disconnect_at,
    )
    cluster = teams.pool.cluster
    assert teams.pool.run(send_request(cluster, cluster.addresses[0], request)).status == 200


def listen(teams: Teams, listener: Callable[[ev.RecordedEvent], object]) -> None:
    assert teams.api.leader.services is not None

    def on_commit(commit: Commit) -> None:
        for recorded in commit.events:
            listener(recorded)

    teams.api.leader.services.writer.listeners.append(on_commit)


def test_one_call_creates_a_vm_with_all_its_settings_and_devices(teams: Teams) -> None:
    iso = teams.pool.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    settings = {"tags": ["a"], "other_config": {"folder": "/f"}, "ha_restart_priority": "restart"}
    record = RECORD | settings | {"VCPUs_max": "2", "HVM_boot_params": {"firmware": "uefi"}}
    for template in (NULL, default_template(teams)):
        first = EMPTY | ({} if template == NULL else {"template_disk": "0"})
        given = {"CDs": [iso], "VIFs": [{"network": teams.network}], "options": {"TPM": "true"}}
        vm = install(teams, template, record, disks=[first], cloud_init=CLOUD_INIT, **given)
        assert (vm["memory_dynamic_min"], vm["VCPUs_at_startup"]) == (256 * MIB, 2)
        assert (vm["tags"], vm["other_config"]["folder"]) == (["a"], "/f")
        assert (vm["HVM_boot_params"]["firmware"], vm["ha_restart_priority"]) == ("uefi", "restart")
        assert [len(vm[name]) for name in ("VBDs", "VIFs", "VTPMs")] == [3, 1, 1]
        disk, seed = disks(teams, vm)
        assert (disk["virtual_size"], seed["name_label"]) == (8 * MIB, "new cloud-init")
        assert vm["uuid"] in vm["platform"]["cloud-init"]
        assert "start" in vm["allowed_operations"]


def test_a_snapshot_gives_a_vm_with_its_nics_and_a_new_tpm(teams: Teams) -> None:
    teams.pool.call("VTPM.create", teams.web, False)
    snapshot = teams.pool.call("VM.snapshot", teams.web, "before")
    vm = install(teams, snapshot, disks=[EMPTY | {"template_disk": "0"}])
    assert not any(vm[name] for name in ("is_a_template", "is_a_snapshot", "blocked_operations"))
    assert [x["network"] for x in devices(teams, vm, "VIF", "device")] == [teams.network]
    assert [x["virtual_size"] for x in disks(teams, vm)] == [8 * MIB]
    assert len(vm["VTPMs"]) == 1


def test_new_cloud_init_data_replaces_that_of_the_template(teams: Teams) -> None:
    anna = teams.user("anna", Role.VM_ADMIN, WEB)
    template = anna.call("VM.install", *parameters(disks=[EMPTY], cloud_init=CLOUD_INIT))
    anna.call("VM.set_is_a_template", template, True)
    anna.call("VDI.set_name_label", teams.pool.call("VDI.get_by_name_label", SEED)[0], "renamed")
    for cloud_init, seed in (({}, "renamed"), ({"ssh_keys": SSH_KEY}, SEED)):
        before, values = objects(teams), parameters(template, cloud_init=cloud_init)
        made = disks(teams, teams.pool.record("VM", anna.call("VM.install", *values)))
        assert [x["name_label"] for x in made] == ["new disk", seed]
        assert len((objects(teams) - before) & teams.pool.records("VDI").keys()) == 2


def test_every_field_that_can_differ_from_the_template_has_a_setter() -> None:
    assert [name for name in steps._SETTABLE if f"VM.set_{name}" not in method_table()] == []


def test_the_nics_of_a_template_change_only_on_request(teams: Teams) -> None:
    teams.pool.call("VM.set_is_a_template", teams.web, True)
    own, other = teams.network, teams.pool.call("network.create", {"other_config": {}})

    def networks(*vifs: dict[str, str]) -> list[str]:
        vm = install(teams, teams.web, VIFs=list(vifs))
        return [x["network"] for x in devices(teams, vm, "VIF", "device")]

    assert networks({"network": other}) == [own, other]
    assert networks({"network": other, "device": "0"}) == [other]
    assert networks({"network": NULL, "device": "0"}) == []


def test_every_disk_gets_a_distinct_name(teams: Teams) -> None:
    teams.pool.call("VM.set_is_a_template", teams.web, True)
    same = EMPTY | {"name_label": "new"}
    copy = EMPTY | {"source": teams.disk_of(teams.db)}
    made = disks(teams, install(teams, teams.web, disks=[same, same, copy]))
    assert [x["name_label"] for x in made] == ["new", "new 2", "new 3", "new disk 3"]
    assert made[-1]["virtual_size"] == 8 * MIB


BAD_INPUTS: Final[list[tuple[str, dict[str, Any]]]] = [
    ("record.name_label", {"record": {}}),
    ("record", {"record": RECORD | {"memory": "1"}}),
    ("record.tags", {"record": RECORD | {"tags": "web"}}),
    ("record.memory_static_max", {"record": RECORD | {"memory_static_max": "1"}}),
    ("record.memory_static_max", {"record": RECORD | {"memory_static_min": str(1 << 40)}}),
    ("record.VCPUs_max", {"record": RECORD | {"VCPUs_max": "many"}}),
    ("record.ha_restart_priority", {"record": RECORD | {"ha_restart_priority": "x"}}),
    ("record.VCPUs_at_startup", {"record": RECORD | {"VCPUs_max": "1", "VCPUs_at_startup": "2"}}),
    (
        "record.HVM_boot_params:firmware",
        {"record": RECORD | {"HVM_boot_params": {"firmware": "x"}}},
    ),
    ("disks[1]", {"disks": [EMPTY, {"size": "1"}]}),
    ("disks[1].virtual_size", {"disks": [EMPTY, {"virtual_size": "-1"}]}),
    ("disks[1].SR", {"disks": [EMPTY, EMPTY | {"SR": NOTHING}]}),
    ("disks[1].source", {"disks": [EMPTY, {"source": NOTHING}]}),
    ("disks[1].source", {"disks": [EMPTY, UPLOADED]}),
    ("disks[1].userdevice", {"disks": [EMPTY | {"userdevice": "5"}] * 2}),
    ("disks[0].template_disk", {"disks": [{"template_disk": "1"}]}),
    ("CDs[0]", {"CDs": [NOTHING]}),
    ("VIFs[0].network", {"VIFs": [{"network": NOTHING}]}),
    ("options.SR", {"options": {"SR": NOTHING}}),
    ("options.TPM", {"options": {"TPM": "yes"}}),
    ("cloud_init.user_data", {"cloud_init": {"user_data": f"{PASSWORD}!"}}),
    ("cloud_init.password", {"cloud_init": {"password": f"{PASSWORD}\n"}}),
    ("cloud_init.ssh_keys", {"cloud_init": {"ssh_keys": f"BEGIN PRIVATE KEY {PASSWORD}"}}),
    ("cloud_init.ssh_keys", {"cloud_init": {"ssh_keys": PASSWORD}}),
    ("record.name_label", {"record": RECORD | {"name_label": "   "}}),
    ("cloud_init.user", {"cloud_init": {"user": "-oProxyCommand=x"}}),
    *(
        ("cloud_init.address", {"cloud_init": {"address": address}})
        for address in ("192.0.2.9", "192.0.2.0/24", "127.0.0.2/8", "web/24")
    ),
    ("cloud_init.address", {"cloud_init": {"address": "192.0.2.9/24"}}),  # The VM has no NIC.
    ("cloud_init.address", {"cloud_init": {"gateway": "192.0.2.1"}}),
    ("cloud_init.gateway", {"cloud_init": {"address": "192.0.2.9/24", "gateway": "192.0.3.1"}}),
    ("cloud_init.dns", {"cloud_init": {"address": "192.0.2.9/24", "dns": "ns.example.org"}}),
]


def test_bad_input_is_refused_before_anything_is_created(teams: Teams) -> None:
    recorded = list[ev.RecordedEvent]()
    listen(teams, recorded.append)
    for template, (field, given) in product((NULL, default_template(teams)), BAD_INPUTS):
        with pytest.raises(Refused) as refusal:
            teams.pool.call("VM.install", *parameters(template, **{"disks": [EMPTY], **given}))
        assert refusal.value.description[1] == field
        assert PASSWORD not in str(refusal.value)
    assert [x for x in recorded if x.actor.is_client] == []


def test_a_vm_needs_memory_but_may_inherit_an_invalid_setting(teams: Teams) -> None:
    with pytest.raises(Refused, match="MEMORY_CONSTRAINT_VIOLATION"):
        install(teams, NULL, {"name_label": "new"})
    teams.pool.call("VM.add_to_platform", teams.web, "vga", "unknown")
    snapshot = teams.pool.call("VM.snapshot", teams.web, "before")
    assert install(teams, snapshot)["platform"]["vga"] == "unknown"


def test_a_vm_that_could_not_start_is_refused_on_request(teams: Teams) -> None:
    before, record = objects(teams), RECORD | {"memory_static_max": str(1 << 40)}
    with pytest.raises(Refused, match=r"MEMORY|NO_HOSTS"):
        install(teams, NULL, record, disks=[EMPTY], options={"assert_can_start": "true"})
    assert objects(teams) == before
    vm = install(teams, disks=[EMPTY], options={"assert_can_start": "true"})
    assert vm["power_state"] == "Halted"


def test_user_data_never_reaches_the_event_log(teams: Teams) -> None:
    recorded = list[ev.RecordedEvent]()
    listen(teams, recorded.append)
    task = teams.pool.call("Async.VM.install", *parameters(cloud_init=CLOUD_INIT))
    assert ended(teams, task)["status"] == "success"
    for secret in (PASSWORD, CLOUD_INIT["user_data"]):
        assert secret.encode() not in encode(recorded)


def test_the_seed_has_the_static_address_and_only_the_hash_of_the_password(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded, files = list[ev.RecordedEvent](), dict[str, bytes]()
    listen(teams, recorded.append)

    def build_image(given: dict[str, bytes]) -> bytes:
        files.update(given)
        return bytes(2048)

    monkeypatch.setattr(seeds, "build_seed_image", build_image)
    settings = {"user": "anna", "password": PASSWORD, "guest_agent": "true"}
    settings |= {"address": "192.0.2.9/24", "gateway": "192.0.2.1", "dns": "192.0.2.2, 192.0.2.3"}
    vifs = [{"network": teams.network}] * 2
    vm = install(teams, default_template(teams), VIFs=vifs, cloud_init=settings)

    (nic,) = json.loads(files["network-config"])["ethernets"].values()
    assert nic == {
        "match": {"macaddress": devices(teams, vm, "VIF", "device")[0]["MAC"]},
        "addresses": ["192.0.2.9/24"],
        "routes": [{"to": "0.0.0.0/0", "via": "192.0.2.1"}],
        "nameservers": {"addresses": ["192.0.2.2", "192.0.2.3"]},
    }
    parts = {x.get_content_type(): x for x in message_from_bytes(files["vendor-data"]).walk()}
    assert "install qemu-guest-agent" in parts["text/x-shellscript"].get_payload()
    config = json.loads(str(parts["text/cloud-config"].get_payload()).partition("\n")[2])
    assert (config["user"]["name"], config["ssh_pwauth"]) == ("anna", True)
    assert config["password"].startswith("$6$rounds=")
    assert PASSWORD.encode() not in b"".join(files.values()) + encode(recorded)
    assert config["password"].encode() not in encode(recorded)
    shown = vm["other_config"]
    assert (shown["login-user"], shown["static-address"]) == ("anna", "192.0.2.9")


def test_a_repeated_key_gives_one_vm(teams: Teams) -> None:
    def send(method: str) -> Any:
        call = Call(
            method=method, parameters=[teams.pool._ref, *parameters(disks=[EMPTY])], key="k"
        )
        return teams.pool.cluster.send_call(teams.pool.cluster.addresses[0], call)

    async def send_all() -> Any:
        return await asyncio.gather(*map(send, ("Async.VM.install", "VM.install") * 2))

    task, vm, *repeated = (x.value for x in teams.pool.run(send_all()))
    assert repeated == [task, vm]
    assert teams.pool.call("VM.get_by_name_label", "new") == [vm]


def test_the_role_and_the_scope_of_the_caller_apply(teams: Teams) -> None:
    anna, template = teams.user("anna", Role.VM_ADMIN, WEB), default_template(teams)
    teams.user("bert", Role.VM_ADMIN, "tag:db")
    named = {"name_label": "new"}
    vm = anna.call("VM.install", *parameters(template, named, disks=[EMPTY], cloud_init=CLOUD_INIT))
    assert anna.call("VM.get_tags", vm) == ["web"]
    before = objects(teams)
    for forbidden in ({"ha_restart_priority": "restart"}, {"tags": ["db"]}, RECORD):
        refusal = anna.refusal("VM.install", *parameters(template, named | forbidden))
        assert refusal[0] == "RBAC_PERMISSION_DENIED"
    for ref in (teams.disk_of(teams.db), NOTHING):
        refusal = anna.refusal("VM.install", *parameters(disks=[{"source": ref}]))
        assert refusal == ["INVALID_VALUE", "disks[0].source", f"{ref} (no such VDI)"]
    assert objects(teams) == before


def test_a_user_with_several_scopes_chooses_one(teams: Teams) -> None:
    anna = teams.user("anna", Role.VM_ADMIN, WEB, "tag:shop", "folder:/lab")
    for record in ({"tags": ["shop"]}, {"other_config": {"folder": "/lab/new"}}):
        values = parameters(default_template(teams), {"name_label": "new", **record}, disks=[EMPTY])
        vm = anna.call("VM.get_record", anna.call("VM.install", *values))
        assert vm["tags"] == record.get("tags", [])
        assert ("folder" in vm["other_config"]) == ("other_config" in record)


def test_a_slow_upload_completes_the_vm_only_when_the_client_confirms_it(teams: Teams) -> None:
    task, vdi = begin_upload(teams)
    for _ in range(3):
        teams.pool.wait(UPLOAD_IDLE_TIMEOUT_S / 2)
        teams.pool.call("task.set_progress", task, 0.0)
    upload(teams, vdi)
    assert teams.pool.call("VM.get_by_name_label", "new") == []
    teams.pool.call("task.add_to_other_config", task, UPLOADS_COMPLETE_KEY, "true")
    assert ended(teams, task)["status"] == "success"
    assert teams.pool.record("VDI", vdi)["VBDs"]


@pytest.mark.parametrize("end", ["silence", "broken upload", "cancel"])
def test_uploads_are_removed_before_the_task_ends(teams: Teams, end: str) -> None:
    before = objects(teams)
    task, vdi = begin_upload(teams)
    if end == "broken upload":
        with pytest.raises(ConnectionDropped):
            upload(teams, vdi, disconnect_at=2)
    elif end == "cancel":
        upload(teams, vdi)
        teams.pool.call("task.cancel", task)
    error = ended(teams, task)["error_info"]
    assert error[0] == ("TASK_CANCELLED" if end == "cancel" else "VDI_IO_ERROR")
    assert ("has failed" in error[1]) == (end == "broken upload")
    assert objects(teams) == before


@pytest.mark.parametrize("is_detached_first", [False, True])
def test_a_disk_that_another_vm_has_had_is_never_removed(
    teams: Teams, *, is_detached_first: bool
) -> None:
    task, vdi = begin_upload(teams)
    drive = {**NEW_DRIVE, "VM": teams.db, "VDI": vdi, "userdevice": "1"}
    calls = [("task.cancel", task), ("VBD.destroy", teams.pool.call("VBD.create", drive))]
    for call in reversed(calls) if is_detached_first else calls:
        teams.pool.wait(5)
        teams.pool.call(*call)
    ended(teams, task)
    teams.pool.wait(5)
    assert vdi in objects(teams)


def kill_leader_at(
    teams: Teams,
    is_due: Callable[[ev.RecordedEvent], bool],
    values: Any,
    method: str = "Async.VM.install",
) -> str:
    """Start an installation, kill the master at the event that is due, and return the task."""
    cluster, due = teams.pool.cluster, asyncio.Event()
    listen(teams, lambda recorded: due.set() if is_due(recorded) else None)

    async def run() -> None:
        call = Call(method=method, parameters=[teams.pool._ref, *values])
        sending = asyncio.ensure_future(cluster.send_call(cluster.addresses[0], call))
        await due.wait()
        cluster.kill_master(cluster.masters[0])
        await asyncio.gather(sending, return_exceptions=True)
        cluster.start_master(cluster.masters[0])

    teams.pool.run(run())
    teams.pool.call("host.get_all")
    teams.pool.log_in()
    return str(teams.pool.call("task.get_by_name_label", method)[0])


def test_a_vm_is_complete_or_absent_after_a_kill_of_the_leader_at_any_step(teams: Teams) -> None:
    teams.pool.call("VM.set_is_a_template", teams.web, True)
    xml = f'<provision><disk device="1" size="{MIB}"/></provision>'
    teams.pool.call("VM.add_to_other_config", teams.web, "disks", xml)
    copy = EMPTY | {"source": teams.disk_of(teams.db)}
    values = parameters(teams.web, disks=[copy], options={"TPM": "true"}, cloud_init=CLOUD_INIT)
    before, failures = objects(teams), 0
    while True:
        seen = list[str]()

        def is_due(recorded: ev.RecordedEvent, seen: list[str] = seen, n: int = failures) -> bool:
            if recorded.actor.is_client or isinstance(recorded.event, ev.TaskSucceeded):
                seen.append(recorded.command_id)
            return len(set(seen)) > n

        task = ended(teams, ref := kill_leader_at(teams, is_due, values))
        if task["status"] == "success":
            break
        assert task["error_info"] == ["INSTALLATION_INTERRUPTED"]
        assert objects(teams) == before
        teams.pool.call("task.destroy", ref)
        failures += 1
    (vm,) = teams.pool.call("VM.get_by_name_label", "new")
    assert len(disks(teams, teams.pool.record("VM", vm))) == 4
    assert failures >= 10


def test_an_incomplete_vm_cannot_start(teams: Teams) -> None:
    states = list[tuple[bool, bool]]()

    def look(_recorded: ev.RecordedEvent) -> None:
        vms = teams.api.leader.followed_pool().vms.values()
        for config in (vm.config for vm in vms if vm.config.name_label == "new"):
            is_blocked = {"start", "start_on"} <= config.blocked_operations.keys()
            states.append((config.is_a_template or is_blocked, "cloud-init" in config.platform))

    listen(teams, look)
    install(teams, default_template(teams), cloud_init=CLOUD_INIT)
    assert set(states) == {(True, False), (False, True)}


def test_add_disk_gives_a_scoped_users_guest_the_disk(teams: Teams) -> None:
    anna = teams.user("anna", Role.VM_ADMIN, WEB)
    anna.call("VM.start", teams.web, False, False)

    disk = anna.call("VDI.get_record", anna.call("VM.add_disk", teams.web, teams.pool.sr, MIB))

    (vbd,) = (anna.call("VBD.get_record", x) for x in disk["VBDs"])
    assert (vbd["VM"], vbd["currently_attached"]) == (teams.web, True)
    assert disk["name_label"].endswith(f" disk {vbd['userdevice']}")
    assert anna.refusal("VM.add_disk", teams.db, teams.pool.sr, MIB)[0] == "HANDLE_INVALID"


def test_add_disk_finds_a_refused_vbd_before_it_creates_the_disk(teams: Teams) -> None:
    events: list[Any] = []
    vm = next(ref for ref, x in teams.pool.records("VM").items() if x["is_control_domain"])
    listen(teams, lambda recorded: events.append(recorded.event))
    with pytest.raises(Refused):
        teams.pool.call("VM.add_disk", vm, teams.pool.sr, MIB)
    assert not any(isinstance(x, VdiCreated | ev.TaskCreated) for x in events)


def test_add_disk_deletes_a_disk_that_the_guest_refuses(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    teams.pool.call("VM.start", teams.web, False, False)
    before = objects(teams)
    monkeypatch.setattr(actions, "_with_disk", Mock(side_effect=OperationNotAllowed("no")))
    with pytest.raises(Refused, match="OPERATION_NOT_ALLOWED"):
        teams.pool.call("VM.add_disk", teams.web, teams.pool.sr, MIB)
    assert objects(teams) == before


def test_add_disk_leaves_no_disk_after_a_kill_of_the_leader(teams: Teams) -> None:
    before, values = objects(teams), [teams.web, teams.pool.sr, MIB]
    task = kill_leader_at(
        teams, lambda x: isinstance(x.event, StorageOperationAccepted), values, "Async.VM.add_disk"
    )
    assert ended(teams, task)["error_info"] == ["INSTALLATION_INTERRUPTED"]
    assert objects(teams) == before


def test_add_disk_on_a_second_hosts_local_storage_needs_force(teams: Teams) -> None:
    call = teams.pool.call
    first, second, *_ = (
        call("SR.create", host, {"location": f"/own{i}"}, "0", "own", "", "file", "", False, {})
        for i, host in enumerate(teams.pool.records("host"))
    )
    call("VM.add_disk", teams.web, first, MIB)
    before = objects(teams)
    with pytest.raises(Refused, match="VM_WOULD_NOT_START"):
        call("VM.add_disk", teams.web, second, MIB)
    assert objects(teams) == before
    assert call("VM.add_disk", teams.web, second, MIB, "", "", True, True) in objects(teams)
