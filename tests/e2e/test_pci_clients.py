"""Releasing PCI devices, grouping them and giving them to VMs, with the CLI and the web UI."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_form
from tests.support.cli import json_output, refusal, vmpool, xe_on
from tests.support.pool import RunningPool

GPU, AUDIO, NIC = "0000:03:00.0", "0000:03:00.1", "0000:01:00.0"
PROTECTED: Final = {"ha_restart_priority": "restart"}


@pytest.fixture(autouse=True)
def reclaim_devices(xenapi: Any) -> Iterator[None]:
    """Leave the shared pool without releases and groups, after `make_vm` has destroyed its VMs."""
    yield
    if xenapi.pool.get_ha_enabled(*xenapi.pool.get_all()):
        xenapi.pool.disable_ha()
    for ref, pci in xenapi.PCI.get_all_records().items():
        if pci["passthrough_enabled"]:
            xenapi.PCI.enable_dom0_access(ref)
    for group in xenapi.PCI_group.get_all():
        xenapi.PCI_group.destroy(group)


def test_the_cli_gives_a_vm_a_device_of_a_group(pool: RunningPool, make_vm: MakeVm) -> None:
    make_vm("render")
    vmpool(pool, "pci", "create-group", "gpus")
    vmpool(pool, "vm", "add-pci", "render", "--group", "gpus")
    vmpool(pool, "pci", "set", "host2", "03:00.1", "--group", "gpus")
    assert "PCI group gpus" in refusal(pool, "vm", "start", "render", "--on", "host2")
    assert "network interface (eth0)" in refusal(pool, "pci", "release", "host2", NIC)

    vmpool(pool, "pci", "release", "host2", GPU)
    vmpool(pool, "vm", "start", "render")

    listed = json_output(pool, "pci", "list", "--host", "host2")
    assert [(x["pci_id"], x["state"], x["group_name"], x["vm_names"]) for x in listed] == [
        (NIC, "unavailable", "", []),
        (GPU, "in use", "gpus", ["render"]),
        (AUDIO, "in use", "gpus", ["render"]),
    ]
    (group,) = json_output(pool, "pci", "list-groups")
    assert (group["devices"], group["free"], group["hosts"]) == (1, 0, 1)
    shown = vmpool(pool, "vm", "show", "render").stdout
    assert "a device of gpus" in shown
    assert f"{GPU}, vmpool Simulated GPU" in shown
    assert "render has the PCI device" in refusal(pool, "pci", "reclaim", "host2", GPU)


def test_the_cli_removes_only_the_named_request(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    uuid = xenapi.PCI_group.get_uuid(xenapi.PCI_group.create({"name_label": "gpus"}))
    keys = {"pci": f"0/{GPU},0/0000:04:00.0", "pci-groups": f"{uuid},{uuid}", "note": "kept"}
    vm = make_vm("render", PCI_bus="03:00.0", other_config=keys)

    assert "cannot start" in vmpool(pool, "vm", "add-pci", "render", "--address", "05:00.0").stderr
    vmpool(pool, "vm", "remove-pci", "render", "--address", GPU)
    vmpool(pool, "vm", "remove-pci", "render", "--group", "gpus")

    assert xenapi.VM.get_PCI_bus(vm) == "0000:05:00.0"
    left = {"pci": "0/0000:04:00.0", "pci-groups": uuid, "note": "kept"}
    assert left.items() <= xenapi.VM.get_other_config(vm).items()


@pytest.mark.nightly
def test_the_plan_names_the_guests_that_self_fencing_kills(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    group = xenapi.PCI_group.create({"name_label": "gpus"})
    with xe_on(pool) as xe:
        for uuid in xe(f"pci-list pci-id={GPU} --minimal").split(","):
            xe(f"pci-disable-dom0-access uuid={uuid}")
            xenapi.PCI.set_PCI_group(xenapi.PCI.get_by_uuid(uuid), group)
    request = {"pci-groups": xenapi.PCI_group.get_uuid(group)}
    killed = make_vm("killed", other_config=request, **PROTECTED)
    for vm in (killed, make_vm("spared", other_config=request)):
        xenapi.VM.start(vm, False, False)
    xenapi.pool.enable_ha([], {})

    cases = json_output(pool, "ha", "plan")["frozen_guests_killed"]

    xenapi.pool.disable_ha()
    assert [case.rpartition(": ")[2] for case in cases if "PCI" in case] == ["killed."]


@needs_browser
@pytest.mark.nightly
def test_the_web_ui_gives_a_vm_a_device_of_a_group(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm, url = make_vm("render"), page.url.partition("#")[0]
    host_tab = f"{url}#host={xenapi.host.get_uuid(hosts['host2'])}&tab=pci"
    page.goto(host_tab)
    nic, gpu = (page.get_by_role("listitem", name=f"PCI device {x}") for x in (NIC, GPU))
    nic.get_by_text("The host uses its network interface (eth0).").wait_for()
    assert nic.get_by_role("button").count() == 0
    form = open_form(page, "Add group")
    form.get_by_label("Name").fill("gpus")
    form.get_by_role("button", name="Add").click()
    gpu.get_by_role("button", name="Release").click()
    page.get_by_role("dialog").get_by_role("button", name="Release").click()
    gpu.get_by_role("button", name="Group").click()
    page.get_by_label("Device group").and_(page.locator("select")).select_option("gpus")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("1 device on 1 host, 1 free").wait_for()

    page.goto(vm_tab := f"{url}#vm={xenapi.VM.get_uuid(vm)}&tab=devices")
    form = open_form(page, "Add PCI device")
    form.get_by_label("Device").select_option("Any of gpus")
    form.get_by_role("button", name="Add").click()
    page.get_by_text("Device of gpus").wait_for()
    xenapi.VM.start(vm, False, False)

    page.goto(host_tab)
    gpu.get_by_text("used by render").wait_for()
    gpu.get_by_role("button", name="Reclaim").click()
    page.get_by_text(f"The PCI device {GPU} is in use by render.").wait_for()
    page.goto(vm_tab)
    page.get_by_role("button", name="Remove Device of gpus").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    page.get_by_text("removed at next start").wait_for()
    assert "pci-groups" not in xenapi.VM.get_other_config(vm)
