"""Security groups and private networks in the CLI and the web UI, on simulated hosts."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_form, table_row
from tests.support.cli import json_output, refusal, vmpool
from tests.support.pool import RunningPool, until


@pytest.fixture(autouse=True)
def _tidy(xenapi: Any) -> Iterator[None]:
    yield
    for vm in xenapi.VM.get_by_name_label("api"):
        xenapi.VM.destroy(vm)
    for network in xenapi.network.get_by_name_label("backend"):
        xenapi.network.destroy(network)
    for group in xenapi.security_group.get_all():
        xenapi.security_group.destroy(group)


def test_the_commands_of_the_guides_filter_a_guest_that_migrates_in_a_private_network(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, hosts: dict[str, str]
) -> None:
    def run(line: str, *more: str) -> str:
        return vmpool(pool, *line.split(), *more).stdout

    vm = make_vm("shop")
    run("network create backend --private")
    run("vm add-nic shop backend")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    assert "out any\n  in tcp 80,443\n" in run("security-group create web --allow", "in tcp 443,80")
    run("security-group add-vm web shop")
    assert "NIC 0: web (applied, 0 packets dropped)" in run("vm show shop")

    run("security-group add-rule web in icmp")
    run("security-group remove-rule web in tcp 80,443")
    until(lambda: xenapi.VM.get_filter_status(vm)["0"]["state"] == "applied", what="the new rules")
    xenapi.VM.pool_migrate(vm, hosts["host2"], {})
    until(lambda: xenapi.VM.get_filter_status(vm)["0"]["state"] == "applied", what="the new host")
    shown = json_output(pool, "security-group", "show", "web")
    assert (shown["rules"], shown["VMs"]) == (["out any", "in icmp"], ["shop"])

    assert "neither a port" in refusal(pool, "security-group", "add-rule", "web", "in tcp 99999")
    assert "is used by shop" in refusal(pool, "security-group", "destroy", "web")
    assert "passes all traffic" in run("security-group remove-vm web shop")
    assert xenapi.VM.get_filter_status(vm) == {}

    run("vm create api --memory 96MiB --network backend --security-group web")
    assert json_output(pool, "security-group", "show", "web")["VMs"] == ["api"]
    run("security-group set-default backend web")
    assert json_output(pool, "security-group", "show", "web")["networks"] == ["backend"]
    run("pool set nic-connections=50000")


def test_an_ova_says_that_it_disconnects_a_filtered_nic(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    vmpool(pool, "security-group", "create", "web")
    vif = {"device": "0", "network": xenapi.network.get_all()[0], "security_groups": ["web"]}
    xenapi.VIF.create(vif | {"VM": make_vm("shop")})
    done = vmpool(pool, "vm", "export", "shop", str(ova := tmp_path / "shop.ova"))
    assert "does not include security groups" in done.stdout + done.stderr
    assert b"AutomaticAllocation>false<" in ova.read_bytes()


@needs_browser
def test_the_web_ui_creates_a_private_network_and_assigns_a_group(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    page.get_by_role("link", name="Networks", exact=True).click()
    form = open_form(page, "Add network")
    form.get_by_label("Name").fill("backend")
    form.get_by_label("Type").select_option("private")
    form.get_by_role("button", name="Add").click()
    table_row(page, "Network backend").get_by_text("On all hosts").wait_for()
    form = open_form(page, "Add security group")
    form.get_by_label("Name").fill("web")
    form.get_by_label("Rules").fill("out any\n\n IN tcp 443 \n")
    form.get_by_role("button", name="Add").click()
    table_row(page, "Security group web").get_by_text("out any; in tcp 443").wait_for()

    vm, (network,) = make_vm("shop"), xenapi.network.get_by_name_label("backend")
    vif = xenapi.VIF.create({"VM": vm, "network": network, "device": "0"})
    page.evaluate("route => location.hash = route", f"vm={xenapi.VM.get_uuid(vm)}&tab=devices")
    page.get_by_role("button", name="Edit interface 0").click()
    form = page.get_by_role("dialog")
    form.get_by_label("Security group web").check()
    form.get_by_role("button", name="Save").click()
    page.get_by_text("security groups: web").wait_for()
    assert xenapi.VIF.get_security_groups(vif) == ["web"]
