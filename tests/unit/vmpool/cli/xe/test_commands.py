"""The API calls and output of xe's common commands, as XenServer documents them."""

import io
from typing import Any

import pytest

from tests.unit.vmpool.cli.xe.fake_pool import H1, NEW_UUID, NULL, U1, U2, FakePool, vm
from vmpool.cli.xe import command as xe
from vmpool.cli.xe.unsupported import ALTERNATIVES
from vmpool.client.errors import NotFound, OperationError, UsageError

WEB, DB, TEMPLATE, SNAPSHOT, HOST = (
    f"OpaqueRef:{name}" for name in ("web", "db", "template", "snapshot", "host")
)
DISK, ISO, SHARED_DISK, KEPT_DISK = (
    f"OpaqueRef:{name}" for name in ("disk", "iso", "shared", "kept")
)
SR, ISOS, VBD, CD, VIF, NETWORK, POOL, TASK, METRICS = (
    f"OpaqueRef:{name}"
    for name in ("sr", "isos", "vbd", "cd", "vif", "net", "pool", "task", "metrics")
)
TEMPLATE_UUID, SNAPSHOT_UUID, SR_UUID, DISK_UUID, VBD_UUID, VIF_UUID = (
    f"{digit * 8}-0000-4000-8000-000000000000" for digit in "345678"
)


def vdi(uuid: str, name: str, sr: str, *vbds: str) -> dict[str, Any]:
    return {"uuid": uuid, "name_label": name, "SR": sr, "virtual_size": "1024", "VBDs": [*vbds]}


def vbd(uuid: str, owner: str, held: str, userdevice: str, **members: Any) -> dict[str, Any]:
    plain = {"uuid": uuid, "VM": owner, "VDI": held, "userdevice": userdevice, "type": "Disk"}
    return {**plain, "mode": "RW", "empty": held == NULL, "other_config": {}, **members}


@pytest.fixture
def pool() -> FakePool:
    drive = vbd("drive", WEB, ISO, "3", type="CD", mode="RO")
    empty = vbd("empty", DB, NULL, "3", type="CD", mode="RO")
    kinds = dict.fromkeys(("is_a_template", "is_a_snapshot"), True)
    kept = {"mode": "RO", "other_config": {"owner": ""}}
    return FakePool(
        VM={
            WEB: vm(
                "web",
                U1,
                power_state="Running",
                VBDs=[VBD, CD, "OpaqueRef:shared-vbd"],
                VIFs=[VIF],
                snapshots=[SNAPSHOT],
                guest_metrics=METRICS,
                domid="7",
                uninstalled={WEB: [DISK], SNAPSHOT: [KEPT_DISK]},
            ),
            DB: vm("db", U2, VBDs=["OpaqueRef:empty"], VIFs=[], snapshots=[]),
            TEMPLATE: vm("debian", TEMPLATE_UUID, is_a_template=True, VBDs=[], snapshots=[]),
            SNAPSHOT: vm("before", SNAPSHOT_UUID, VBDs=["OpaqueRef:kept-vbd"], **kinds),
        },
        VBD={
            VBD: vbd(VBD_UUID, WEB, DISK, "0"),
            "OpaqueRef:shared-vbd": vbd("shared", WEB, SHARED_DISK, "1"),
            "OpaqueRef:kept-vbd": vbd("kept", SNAPSHOT, KEPT_DISK, "0", **kept),
            CD: drive,
            "OpaqueRef:empty": empty,
        },
        VDI={
            DISK: vdi(DISK_UUID, "root", SR, VBD),
            SHARED_DISK: vdi("shared", "data", SR, "OpaqueRef:shared-vbd", "OpaqueRef:others"),
            KEPT_DISK: vdi("kept", "root", SR, "OpaqueRef:kept-vbd"),
            ISO: vdi("iso", "debian.iso", ISOS, CD),
        },
        SR={
            SR: {"uuid": SR_UUID, "name_label": "disks", "type": "nfs", "content_type": "user"},
            ISOS: {"uuid": "isos", "name_label": "isos", "type": "nfs", "content_type": "iso"},
        },
        VM_guest_metrics={
            METRICS: {"uuid": "metrics", "networks": {"0/ip": "10.0.0.5", "0/ipv4/0": "10.0.0.5"}}
        },
        VIF={
            VIF: {"uuid": VIF_UUID, "device": "0", "MAC": "02:00:00:00:00:01", "network": NETWORK}
        },
        network={NETWORK: {"uuid": "net", "name_label": "lan"}},
        host={HOST: {"uuid": H1, "name_label": "host1"}},
        pool={POOL: {"uuid": "pool", "master": HOST, "default_SR": SR, "other_config": {}}},
        task={TASK: {"uuid": "task", "name_label": "Async.VM.start", "status": "pending"}},
    )


INSTALLED = {"name_label": "new", "name_description": "Installed via xe CLI"}
FULL_COPY = {"SR": SR, "full_copy": "true"}
SIZES = ["static-min=1MiB", "dynamic-min=2MiB", "dynamic-max=3MiB", "static-max=4MiB"]


@pytest.mark.parametrize(
    ("words", "asked"),
    [
        (
            ["vm-install", "template=debian", "new-name-label=new"],
            [("VM.install", TEMPLATE, INSTALLED, [], (), [], {}, {})],
        ),
        (
            [
                "vm-install",
                f"template-uuid={TEMPLATE_UUID}",
                "new-name-label=new",
                f"sr-uuid={SR_UUID}",
            ],
            [("VM.install", TEMPLATE, INSTALLED, [], (), [], FULL_COPY, {})],
        ),
        (["vm-clone", "vm=debian", "new-name-label=new"], [("VM.clone", TEMPLATE, "new")]),
        (["vm-clone", "vm=db", "new-name-label=new"], [("VM.clone", DB, "new")]),
        (
            ["vm-clone", "uuid=db", "new-name-label=new", "new-name-description=why"],
            [("VM.clone", DB, "new", "why")],
        ),
        (
            ["vm-copy", f"uuid={U2}", "new-name-label=new", f"sr-uuid={SR_UUID}"],
            [("VM.copy", DB, "new", SR)],
        ),
        (["vm-snapshot", "vm=web", "new-name-label=now"], [("VM.snapshot", WEB, "now")]),
        (["snapshot-revert", f"snapshot-uuid={SNAPSHOT_UUID}"], [("VM.revert", SNAPSHOT)]),
        (["snapshot-revert", f"uuid={SNAPSHOT_UUID}"], [("VM.revert", SNAPSHOT)]),
        (
            ["snapshot-copy", f"uuid={SNAPSHOT_UUID}", "new-name-label=new"],
            [("VM.copy", SNAPSHOT, "new")],
        ),
        (["snapshot-destroy", f"uuid={SNAPSHOT_UUID}"], [("VM.destroy", SNAPSHOT)]),
        (
            ["vm-memory-limits-set", "uuid=db", *SIZES],
            [("VM.set_memory_limits", DB, 1 << 20, 4 << 20, 2 << 20, 3 << 20)],
        ),
        (
            ["vm-memory-target-set", "uuid=web", "target=2MiB"],
            [("VM.set_memory_dynamic_range", WEB, 2 << 20, 2 << 20)],
        ),
        (["vm-resume", "vm=db", "on=host1"], [("VM.resume_on", DB, HOST, False, False)]),
        (["vdi-resize", f"uuid={DISK_UUID}", "disk-size=1GiB"], [("VDI.resize", DISK, 1 << 30)]),
        (["vdi-destroy", f"uuid={DISK_UUID}"], [("VDI.destroy", DISK)]),
        (["sr-scan", f"uuid={SR_UUID}"], [("SR.scan", SR)]),
        (
            [
                "sr-create",
                "name-label=vms",
                "type=nfs",
                "device-config:location=/srv",
                "shared=true",
            ],
            [("SR.create", HOST, {"location": "/srv"}, 0, "vms", "", "nfs", "", True, {})],
        ),
        (["host-disable", "host=host1"], [("host.disable", HOST)]),
        (["host-enable", f"uuid={H1}"], [("host.enable", HOST)]),
        (["host-evacuate", "uuid=host1", "batch-size=2"], [("host.evacuate", HOST, NULL, 2)]),
        (["pool-eject", f"host-uuid={H1}", "force=true"], [("pool.eject", HOST)]),
        (["task-cancel", "uuid=task"], [("task.cancel", TASK)]),
        (["pool-param-set", "uuid=pool", "name-label=a"], [("pool.set_name_label", POOL, "a")]),
        (
            ["vm-param-add", "uuid=db", "param-name=other-config", "auto_poweron=true"],
            [("VM.add_to_other_config", DB, "auto_poweron", "true")],
        ),
        (["vm-cd-insert", "vm=db", "cd-name=debian.iso"], [("VBD.insert", "OpaqueRef:empty", ISO)]),
        (["vm-cd-eject", "vm=web"], [("VBD.eject", CD)]),
        (["vm-cd-remove", "vm=web", "cd-name=debian.iso"], [("VBD.destroy", CD)]),
    ],
)
def test_a_command_makes_the_calls_that_xenservers_does(
    pool: FakePool, words: list[str], asked: list[tuple[Any, ...]]
) -> None:
    xe.run(pool, words[0], words[1:])
    assert pool.asked == asked


@pytest.mark.parametrize(
    ("words", "method", "members"),
    [
        (
            [
                "vdi-create",
                f"sr-uuid={SR_UUID}",
                "name-label=data",
                "virtual-size=1GiB",
                "type=user",
            ],
            "VDI.create",
            {"SR": SR, "name_label": "data", "virtual_size": 1 << 30, "type": "user"},
        ),
        (
            ["vbd-create", f"vm-uuid={U2}", f"vdi-uuid={DISK_UUID}", "device=1"],
            "VBD.create",
            {"VM": DB, "VDI": DISK, "userdevice": "1", "empty": False, "mode": "RW"},
        ),
        (
            ["vif-create", f"vm-uuid={U2}", "network-uuid=net", "device=0", "mac=random"],
            "VIF.create",
            {"VM": DB, "network": NETWORK, "device": "0"},
        ),
        (
            ["vm-cd-add", "vm=db", "cd-name=debian.iso", "device=3"],
            "VBD.create",
            {"VM": DB, "VDI": ISO, "userdevice": "3", "type": "CD", "mode": "RO"},
        ),
    ],
)
def test_omitted_arguments_get_xes_defaults(
    pool: FakePool, words: list[str], method: str, members: dict[str, Any]
) -> None:
    xe.run(pool, words[0], words[1:])
    ((asked, record),) = pool.asked
    assert (asked, record) == (method, {**record, **members})
    assert "random" not in record.values()  # of a MAC: the pool's own word is to leave it out


def test_a_new_disk_is_made_in_the_default_sr_and_plugged_where_the_guest_runs(
    pool: FakePool,
) -> None:
    xe.run(pool, "vm-disk-add", ["vm=web", "disk-size=1GiB", "device=2"])
    assert pool.asked == [("VM.add_disk", WEB, SR, 1 << 30, "Created by xe", "2", True, True)]


# --- removing a VM with its disks


def test_uninstall_lists_the_objects_and_powers_the_vm_off(
    pool: FakePool, capsys: pytest.CaptureFixture[str]
) -> None:
    pool.task_end["result"] = ""
    xe.run(pool, "vm-uninstall", ["vm=web", "force=true"])
    assert pool.asked[-2:] == [
        ("VM.hard_shutdown", WEB),
        ("VM.uninstall", WEB, {WEB: [DISK], SNAPSHOT: [KEPT_DISK]}),
    ]
    assert capsys.readouterr().out.splitlines()[1:5] == [
        f"VM : {U1} (web)",
        f"VDI: {DISK_UUID} (root)",
        f"VM : {SNAPSHOT_UUID} (before)",
        "VDI: kept (root)",
    ]


def test_uninstall_succeeds_if_the_pool_has_deleted_the_snapshot(pool: FakePool) -> None:
    pool.refusals[SNAPSHOT] = ["HANDLE_INVALID", "VM", SNAPSHOT]
    xe.run(pool, "snapshot-uninstall", [f"snapshot-uuid={SNAPSHOT_UUID}", "force=true"])


@pytest.mark.parametrize(("answer", "is_done"), [("yes\n", True), ("y\n", False), ("", False)])
def test_uninstall_asks_first(
    pool: FakePool, monkeypatch: pytest.MonkeyPatch, answer: str, is_done: bool
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    pool.task_end["result"] = ""
    if is_done:
        xe.run(pool, "snapshot-uninstall", [f"snapshot-uuid={SNAPSHOT_UUID}"])
    else:
        with pytest.raises(OperationError, match="nothing was destroyed"):
            xe.run(pool, "snapshot-uninstall", [f"snapshot-uuid={SNAPSHOT_UUID}"])
    assert bool(pool.asked) is is_done


def test_only_a_snapshot_is_uninstalled_as_one(pool: FakePool) -> None:
    with pytest.raises(OperationError, match="db is not a snapshot"):
        xe.run(pool, "snapshot-uninstall", [f"uuid={U2}", "force=true"])
    assert pool.asked == []


# --- several at once


def test_fields_select_vms_but_never_templates(pool: FakePool) -> None:
    xe.run(pool, "vm-shutdown", ["power-state=running"])
    xe.run(pool, "vm-start", ["name-label=db", "power-state=halted"])
    assert pool.asked == [("VM.clean_shutdown", WEB), ("VM.start", DB, False, False)]


def test_several_vms_need_multiple(pool: FakePool) -> None:
    with pytest.raises(NotFound, match="--multiple"):
        xe.run(pool, "vm-shutdown", ["other-config:k=v"])
    assert pool.asked == []
    xe.run(pool, "vm-shutdown", ["other-config:k=v", "--multiple", "force=true"])
    assert pool.asked == [("VM.hard_shutdown", WEB), ("VM.hard_shutdown", DB)]


def test_a_failure_for_one_object_does_not_stop_the_others(pool: FakePool) -> None:
    pool.refusals[WEB] = ["VM_BAD_POWER_STATE", WEB, "halted", "running"]
    with pytest.raises(OperationError, match=f"1 of 2 failed: {U1}.*VM_BAD_POWER_STATE"):
        xe.run(pool, "vm-start", ["--multiple"])
    assert pool.asked[-1] == ("VM.start", DB, False, False)


# --- what is printed


@pytest.mark.parametrize(
    ("words", "printed"),
    [
        (["vm-install", "template=debian", "new-name-label=new"], NEW_UUID),
        (["vm-clone", "vm=db", "new-name-label=new"], NEW_UUID),
        (["vdi-create", f"sr-uuid={SR_UUID}", "name-label=d", "virtual-size=1"], NEW_UUID),
        (["vm-list", "--minimal"], f"{U1},{U2}"),
        (["template-list", "--minimal"], TEMPLATE_UUID),
        (["snapshot-list", "--minimal"], SNAPSHOT_UUID),
        (["vm-param-get", f"uuid={U1}", "param-name=dom-id"], "7"),
        (
            ["vm-param-get", f"uuid={U1}", "param-name=networks"],
            "0/ip: 10.0.0.5; 0/ipv4/0: 10.0.0.5",
        ),
        (["vm-param-get", f"uuid={U1}", "param-name=networks", "param-key=0/ip"], "10.0.0.5"),
        (["vm-param-get", f"uuid={U2}", "param-name=networks"], "<not in database>"),
        (["vm-list", "networks:0/ip=10.0.0.5", "params=name-label", "--minimal"], "web"),
        (["vm-list", "params=name-label,uuid", "--minimal"], f"{U1},{U2}"),
        (
            ["vm-disk-list", "vm=web", "vbd-params=", "vdi-params=virtual-size", "--minimal"],
            "1024,1024",
        ),
        (["snapshot-param-get", f"uuid={SNAPSHOT_UUID}", "param-name=name-label"], "before"),
        (["task-list", "status=pending", "--minimal"], "task"),
        (["cd-list", "params=name-label", "--minimal"], "debian.iso"),
        (["vm-disk-list", "vm=web", "--minimal"], f"shared,shared,{DISK_UUID},{VBD_UUID}"),
        (["vm-vif-list", "vm=web", "--minimal"], VIF_UUID),
        (
            ["vbd-list", "vm-name-label=web", "type=CD", "params=vdi-name-label", "--minimal"],
            "debian.iso",
        ),
        (["vdi-list", f"sr-uuid={SR_UUID}", "name-label=data", "--minimal"], "shared"),
        (["vm-list", "tags:contains=a", "name-label=db", "--minimal"], U2),
    ],
)
def test_output_can_be_parsed_by_scripts(
    pool: FakePool, capsys: pytest.CaptureFixture[str], words: list[str], printed: str
) -> None:
    xe.run(pool, words[0], words[1:])
    assert capsys.readouterr().out == printed + "\n"


def test_the_alert_list_includes_the_bodies(
    pool: FakePool, capsys: pytest.CaptureFixture[str]
) -> None:
    alert = {"uuid": "alert", "name": "VM_CRASHED", "priority": 2, "cls": "VM", "obj_uuid": U1}
    pool.tables["message"] = {
        "OpaqueRef:alert": {**alert, "timestamp": "20261220T11:00:00Z", "body": "web crashed"}
    }
    xe.run(pool, "message-list", ["class=VM"])
    printed = capsys.readouterr().out
    assert ("class ( RO): VM" in printed, "body ( RO): web crashed" in printed) == (True, True)


def test_a_comma_in_a_name_does_not_look_like_two(
    pool: FakePool, capsys: pytest.CaptureFixture[str]
) -> None:
    pool.tables["VM"][DB]["name_label"] = "a, b\\c"
    xe.run(pool, "vm-list", ["params=name-label", "--minimal"])
    assert capsys.readouterr().out == "web,a\\, b\\\\c\n"


def test_a_new_drive_waits_for_the_next_start_of_a_running_guest(pool: FakePool) -> None:
    xe.run(pool, "vm-cd-add", ["vm=web", "cd-name=debian.iso", "device=4"])
    assert [asked[0] for asked in pool.asked] == ["VBD.create"]


def test_an_imported_installer_is_a_cd_though_it_is_among_the_disks(pool: FakePool) -> None:
    pool.tables["VDI"]["OpaqueRef:imported"] = vdi("imported", "win11.iso", SR)
    xe.run(pool, "vm-cd-insert", ["vm=db", "cd-name=win11.iso"])
    assert pool.asked == [("VBD.insert", "OpaqueRef:empty", "OpaqueRef:imported")]


def test_a_vms_disks_are_listed_with_their_devices(
    pool: FakePool, capsys: pytest.CaptureFixture[str]
) -> None:
    xe.run(pool, "vm-cd-list", ["vm=web", "vdi-params=uuid,name-label"])
    assert capsys.readouterr().out == (
        "CD 0 VBD:\n"
        "uuid ( RO)             : drive\n"
        "    vm-name-label ( RO): web\n"
        "            empty ( RO): false\n"
        "       userdevice ( RW): 3\n"
        "\n\n"
        "CD 0 VDI:\n"
        "uuid ( RO)          : iso\n"
        "    name-label ( RW): debian.iso\n"
        "\n\n"
    )


# --- what is missing


@pytest.mark.parametrize(
    ("verb", "instead"),
    [
        ("bond-set-mode", "configure this on the host"),
        ("console", "vmpool vm console"),
        ("pool-initialize-wlb", "places VMs automatically"),
        ("pif-reconfigure-ip", "configure this on the host"),
        ("vm-strat", "Did you mean vm-start"),
    ],
)
def test_a_command_that_is_missing_says_what_to_use(verb: str, instead: str) -> None:
    with pytest.raises(UsageError, match=instead):
        xe.validate_verb(verb)


def test_no_command_listed_as_unsupported_exists() -> None:
    for verb in ALTERNATIVES:
        with pytest.raises(UsageError, match="vmpool does not implement"):
            xe.validate_verb(verb)


def test_every_verb_that_help_lists_exists() -> None:
    for verb in xe.verbs():
        xe.validate_verb(verb)


def test_event_wait_returns_when_an_object_matches(pool: FakePool) -> None:
    xe.run(pool, "event-wait", ["class=vm", f"uuid={U1}", "power-state=running"])
    xe.run(pool, "event-wait", ["class=vm", f"uuid={U1}", "power-state=/=halted"])
    with pytest.raises(UsageError, match="no such class"):
        xe.run(pool, "event-wait", ["class=volume"])


def test_help_says_what_a_verb_does_and_lists_those_with_a_word() -> None:
    assert "template=" in xe.help_on(["vm-install"])[0]
    assert "Start the specified VM" in xe.help_on(["vm-start"])[0]
    assert {"snapshot-list", "snapshot-disk-list"} <= set(xe.help_on(["snapshot", "list"]))


def test_a_vm_without_a_cd_does_not_prevent_other_ejections(pool: FakePool) -> None:
    pool.tables["VM"] = dict(reversed(pool.tables["VM"].items()))
    with pytest.raises(OperationError, match=f"1 of 2 failed: {U2}"):
        xe.run(pool, "vm-cd-eject", ["--multiple"])
    assert pool.asked == [("VBD.eject", CD)]


def test_a_vm_that_cannot_be_uninstalled_keeps_running_and_stops_no_other(
    pool: FakePool,
) -> None:
    pool.task_end["result"] = ""
    pool.refusals[WEB] = ["OPERATION_BLOCKED", WEB, "no"]
    with pytest.raises(OperationError, match=f"1 of 2 failed: {U1}"):
        xe.run(pool, "vm-uninstall", ["--multiple", "force=true"])
    assert pool.asked == [
        ("VM.assert_operation_valid", WEB, "destroy"),
        ("VM.uninstall", DB, {DB: []}),
    ]
