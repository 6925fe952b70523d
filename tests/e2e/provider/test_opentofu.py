"""Real OpenTofu manages a simulated pool with three masters."""

import base64
import os
import signal
import subprocess
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.cluster.checks import cut_power, fabric
from tests.e2e.provider.stage import CHECKSUM, CONTENT, Managed, Stage, running_stage
from tests.support.opentofu import Tofu, require_programs, user_environment
from tests.support.pool import WAIT_TIMEOUT_S, until
from tests.support.ssh_keys import SSH_KEY
from vmpool.provider.lifecycle import refresh
from vmpool.provider.schema import changed

pytestmark = [pytest.mark.nats, pytest.mark.nightly]

VM, IMAGE, NETWORK = "vmpool_vm.web", "vmpool_image.base", "vmpool_network.shop"
USER_DATA: Final = "#cloud-config\npassword: very-private-words\n"
LAN, SHOP = ({"network": f"${{{x}.id}}"} for x in ("data.vmpool_network.lan", NETWORK))
VARYING: Final = {"addresses"}
COMMITS_MAX: Final = 60


@pytest.fixture(scope="module")
def home(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A home directory with the provider."""
    require_programs(pytestconfig, "tofu")
    path = tmp_path_factory.mktemp("home")
    subprocess.run(["vmpool", "provider", "install"], env=user_environment(path, path), check=True)
    return path


@pytest.fixture(scope="module")
def stage(home: Path) -> Iterator[Stage]:
    with running_stage(home, masters=3) as started:
        yield started


@pytest.fixture
def tofu(stage: Stage, home: Path, tmp_path: Path) -> Iterator[Tofu]:
    """An empty configuration. After the test, a destroy must leave nothing."""
    before, made = stage.census(), Tofu(tmp_path, user_environment(home, home), stage.login)
    made.write({})
    made.run("init")
    yield made
    made.run("destroy")
    stage.await_census(before)


@pytest.fixture
def config(stage: Stage) -> dict[str, Any]:
    """A configuration with every type of resource and data source."""
    return {
        "data.vmpool_network.lan": {"name": "xenbr0"},
        "data.vmpool_host.first": {"name": "host1"},
        "data.vmpool_sr.first": {"name": "host1"},
        "data.vmpool_image.small": {"name": "Small guest"},
        IMAGE: {"file": str(stage.file), "sha256": CHECKSUM, "name": "base"},
        NETWORK: {"name": "shop", "vlan": 30, "parent": LAN["network"]},
        VM: {
            "name": "web",
            "image": f"${{{IMAGE}.id}}",
            "host": "${data.vmpool_host.first.id}",
            "cpus": 1,
            "memory_mib": 256,
            "disks": {0: {"size_gib": 2, "sr": "${data.vmpool_sr.first.id}"}, 1: {"size_gib": 1}},
            "nics": {0: SHOP},
            "tags": ["web", "shop"],
            "settings": {"balance": "off"},
            "power_state": "running",
            "cloud_init": {"user_data": USER_DATA, "ssh_keys": [SSH_KEY]},
        },
    }


def apply(tofu: Tofu, config: dict[str, Any], summary: str = "") -> Any:
    """Apply a configuration, check that the next plan is empty, and return the VM's state."""
    tofu.write(config)
    assert summary in tofu.run("apply")
    tofu.assert_empty_plan()
    return tofu.state().get(VM)


def test_each_change_is_made_in_place(stage: Stage, tofu: Tofu, config: dict[str, Any]) -> None:
    config[VM]["wait_for_address_s"] = 120
    first = apply(tofu, config, "3 added")
    assert first["addresses"]
    del config[VM]["wait_for_address_s"]
    changes: list[tuple[str, dict[str, Any]]] = [
        (VM, {"name": "www", "description": "The shop", "tags": ["www"]}),
        (VM, {"cpus": 2, "memory_mib": 512}),
        (VM, {"disks": {0: {"size_gib": 3}, 2: {"size_gib": 1}}}),
        (VM, {"nics": {0: LAN, 1: SHOP | {"mac": "02:00:00:00:00:AA"}}}),
        (VM, {"nics": {1: SHOP | {"mac": "02:00:00:00:00:bb"}}}),
        (VM, {"ha": "best-effort", "settings": {"rto-s": 60}}),
        (NETWORK, {"name": "store", "description": "VLAN 30", "mtu": 1400}),
        (IMAGE, {"name": "golden"}),
        (VM, {"memory_mib": 128, "firmware": "uefi-secure"}),
        (VM, {"allow_reboot": True}),
        (VM, {"power_state": "halted"}),
        (VM, {"power_state": "running", "ha": "off"}),
    ]
    boot = stage.record(first["id"])["domid"]
    for address, change in changes:
        config[address] |= change
        apply(tofu, config, "0 added, 1 changed, 0 destroyed")
        assert (stage.record(first["id"])["domid"] != boot) == ("allow_reboot" in config[VM])
    record = stage.record(first["id"])
    assert (record["name_label"], int(record["memory_static_max"])) == ("www", 128 << 20)
    assert "balance" not in record["other_config"]
    config[VM]["disks"][0]["size_gib"] = 2
    tofu.write(config)
    assert "cannot shrink" in tofu.run("plan", code=1)
    tofu.run("destroy", "-refresh=false")


def test_drift_is_corrected(stage: Stage, tofu: Tofu, config: dict[str, Any]) -> None:
    uuid = apply(tofu, config)["id"]
    for verb, *words in map(str.split, ("rename x", "add-tag x", "stop", "remove-nic 0")):
        stage.cli("vm", verb, uuid, *words)
    stage.cli("vm", "set", uuid, "--vcpus", "2", "balance=on")
    stage.cli("vm", "destroy-disk", uuid, "1", "--yes")
    apply(tofu, config, "0 added, 1 changed, 0 destroyed")
    stage.cli("vm", "poweroff", "web")
    stage.cli("vm", "destroy", uuid, "--disks", "--yes")
    stage.cli("network", "destroy", "shop")
    apply(tofu, config, "2 added, 0 changed, 0 destroyed")


def test_the_plan_after_an_import_is_empty(
    stage: Stage, tofu: Tofu, config: dict[str, Any]
) -> None:
    config["vmpool_image.debian"] = {"catalog": "debian-13"}
    config[VM]["allow_reboot"] = True
    apply(tofu, config)
    ids = {address: state["id"] for address, state in tofu.state().items()}
    tofu.run("state rm", *ids)
    tofu.write(config, **{"import": [{"to": address, "id": x} for address, x in ids.items()]})
    assert "4 to import, 0 to add, 0 to change, 0 to destroy" in tofu.run("plan")
    tofu.write(config)
    for address, uuid in ids.items():
        tofu.run("import", address, uuid)
    tofu.assert_empty_plan()
    # The template still has the mark of the resource that was removed from the state.
    assert "was kept" in tofu.run("destroy")
    stage.cli("vm", "destroy", ids["vmpool_image.debian"], "--disks", "--yes")


def test_a_vm_is_replaced_only_on_request(tofu: Tofu, config: dict[str, Any]) -> None:
    config["terraform_data.revision"] = {"input": 1}
    config[VM]["lifecycle"] = {"replace_triggered_by": ["terraform_data.revision"]}
    config[VM]["description"] = f"on ${{{NETWORK}.id}}"  # an unknown value with a known prefix
    uuid = apply(tofu, config)["id"]
    (tofu.directory / "new.raw").write_bytes(CONTENT * 2)
    config[IMAGE] = {"file": "new.raw"}
    config[VM]["cloud_init"] = {"user": "bert"}
    assert apply(tofu, config, "1 added, 0 changed, 1 destroyed")["id"] == uuid
    config["terraform_data.revision"] = {"input": 2}
    new = apply(tofu, config, "1 added, 1 changed, 1 destroyed")
    assert (new["image"], new["cloud_init"]["user"]) == (tofu.state()[IMAGE]["id"], "bert")


def test_no_secret_reaches_a_log(stage: Stage, tofu: Tofu, config: dict[str, Any]) -> None:
    token = stage.cli("token", "create", "--role", "pool-operator")
    (token_file := stage.file.with_name("token")).write_text(token)
    del tofu.provider["password_file"]
    tofu.environment.update(VMPOOL_PASSWORD_FILE=str(token_file), TF_LOG="trace")
    tofu.write(config)
    output = tofu.run("plan", "-out=plan.zip") + tofu.run("apply", "plan.zip")
    with zipfile.ZipFile(tofu.directory / "plan.zip") as plan:
        saved = b"".join(map(plan.read, plan.namelist())) + repr(tofu.state()).encode()
    stores = (stage.cluster.data / "logs", *map(stage.cluster.state, ("nats1", "master1")))
    logs = b"".join(x.read_bytes() for store in stores for x in store.rglob("*") if x.is_file())
    logs += (output + stage.cli("audit", "--json", "--limit", "1000")).encode()
    assert b"VmCreated" in logs
    assert b"very-private" in saved
    assert token.encode() not in logs + saved
    assert b"very-private" not in logs
    assert base64.b64encode(USER_DATA.encode()) not in logs


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT])
def test_the_vm_of_an_interrupted_apply_is_not_lost(
    stage: Stage, tofu: Tofu, config: dict[str, Any], ending: signal.Signals
) -> None:
    apply(tofu, {address: x for address, x in config.items() if address != VM})
    config[VM] |= {"nics": {}, "wait_for_address_s": 3600}  # The creation cannot end.
    tofu.write(config)

    def is_running() -> bool:
        vms = stage.admin.call("VM.get_by_name_label", "web")
        return any(stage.admin.call("VM.get_power_state", vm) == "Running" for vm in vms)

    with tofu.start("apply") as process:
        try:
            until(is_running, what="the VM runs")
        finally:
            os.killpg(process.pid, ending)
        process.communicate(timeout=WAIT_TIMEOUT_S)
    if ending is signal.SIGKILL:
        assert f"tofu import ADDRESS {stage.uuid('VM', 'web')}" in tofu.run("plan")
        tofu.run("import", VM, stage.uuid("VM", "web"))
    tofu.assert_empty_plan()


def test_a_failed_creation_leaves_nothing_outside_the_state(
    tofu: Tofu, config: dict[str, Any]
) -> None:
    config[VM]["memory_mib"] = 1 << 20
    config["vmpool_network.same_vlan"] = config[NETWORK] | {"depends_on": [NETWORK]}
    tofu.write(config)
    output = tofu.run("apply", code=1)
    assert "memory" in output
    assert "PIF_VLAN_EXISTS" in output


def test_vms_are_spread_over_the_local_srs_if_one_host_is_too_small(
    stage: Stage, tofu: Tofu, config: dict[str, Any]
) -> None:
    free = stage.admin.call("host.compute_free_memory", stage.admin.call("host.get_all")[0])
    vm = {"name": "big", "image": config[VM]["image"], "memory_mib": (int(free) >> 20) * 2 // 3}
    apply(tofu, {IMAGE: config[IMAGE], VM: vm | {"count": 2}}, "3 added")


def test_a_failover_is_not_undone(stage: Stage, tofu: Tofu, config: dict[str, Any]) -> None:
    cluster, admin = stage.cluster, stage.admin
    first, second = (admin.ref("host", uuid) for uuid in cluster.host_uuids.values())
    location = {"location": str(cluster.data / "common")}
    admin.run("SR.create", first, location, "0", "common", "", "file", "user", True, {})
    config["data.vmpool_sr.first"]["name"] = "common"
    config[VM]["ha"] = "restart"
    uuid = apply(tofu, config)["id"]
    stage.cli("ha", "enable")
    assert stage.record(uuid)["resident_on"] == first
    cut_power(cluster, "host1")

    def has_failed_over() -> bool:
        is_done = stage.record(uuid)["resident_on"] == second
        tofu.assert_empty_plan()
        return bool(is_done)

    try:
        until(has_failed_over, what="the VM runs on host2", timeout_s=4 * WAIT_TIMEOUT_S)
    finally:
        admin.run("pool.disable_ha")
        fabric(cluster).revive_host("host1")
        cluster.start_parts()
        cluster.wait_for_hosts()


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["network", "catalog", "file", "vm"])
def test_the_same_apply_succeeds_whenever_the_leader_is_killed(
    stage: Stage, tofu: Tofu, config: dict[str, Any], kind: str
) -> None:
    """The leader dies after the first commit of an apply, then after the second, and so on."""
    address, planned = {
        "network": (NETWORK, Counter(network=1, VLAN=2)),
        "vm": (VM, Counter(VM=1, VDI=3, VBD=3, VIF=1)),
    }.get(kind, (IMAGE, Counter(VM=1, VDI=1, VBD=1)))
    added = {address: {"catalog": "debian-13"} if kind == "catalog" else config[address]}
    base = {key: x for key, x in config.items() if key not in {address, VM}}
    apply(tofu, base)
    before = stage.census()
    tofu.write(base | added)
    for commits in range(1, COMMITS_MAX):
        stage.crash_file.write_text("self" + " after_append" * commits)
        try:
            assert "1 added, 0 changed, 0 destroyed" in tofu.run("apply")
            has_survived = stage.crash_file.exists()
        finally:
            stage.crash_file.unlink(missing_ok=True)
            stage.cluster.start_parts()
        stage.await_census(before + planned)
        # Direct calls save two runs of OpenTofu for each commit.
        made = Managed(stage.admin, address.partition(".")[0].removeprefix("vmpool_"))
        made.state = tofu.state()[address]
        assert (
            changed(made.state, refresh(stage.admin, made.resource, made.state)).keys() <= VARYING
        )
        if has_survived:
            assert commits > 3
            return
        made.destroy()
        stage.await_census(before)
    pytest.fail("the creation has too many commits")
