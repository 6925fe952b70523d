"""The Ansible inventory hides no VM, and lets no guest or user inject templates."""

import json
import subprocess
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import pytest

from tests.support.opentofu import require_programs, user_environment
from vmpool.cli.commands.inventory import TABLES, build_inventory

TEMPLATE: Final = "{{ 6 * 7 }}"
HOSTILE_VM: Final = {
    "name_label": TEMPLATE,
    "tags": [TEMPLATE],
    "other_config": {"login-user": TEMPLATE, "static-address": "2001:db8::1%{{x}}"},
}


def inventory_of(*vms: dict[str, Any], reported: tuple[str, ...] = ()) -> dict[str, Any]:
    plain = dict.fromkeys(TABLES["vm"], "") | {"power_state": "Running", "other_config": {}}
    return build_inventory(
        {
            "vm": {str(n): {**plain, "uuid": str(UUID(int=n)), **x} for n, x in enumerate(vms)},
            "vm_guest_metrics": {"": {"networks": {f"0/{n}": x for n, x in enumerate(reported)}}},
            "host": {"": {"name_label": "n-1"}},
        }
    )


def test_equal_names_hide_no_vm_and_no_group() -> None:
    names = ["web", "web", f"web_{UUID(int=0)}", "a b", "a:b", "localhost", "power_running", ""]
    listed = inventory_of(*({"name_label": name} for name in [*names, "db"]))["_meta"]["hostvars"]
    assert len(listed) == len(names) + 1
    assert [name for name, x in listed.items() if not name.endswith(x["vmpool_uuid"])] == ["db"]


def test_vms_are_grouped_by_tag_host_and_power_state() -> None:
    halted = {"name_label": "b", "power_state": "Halted", "resident_on": "OpaqueRef:NULL"}
    vms: list[dict[str, Any]] = [{"name_label": "a", "tags": ["web/test"]}, halted, {"job": {1: 1}}]
    listed = inventory_of(*vms, reported=("192.0.2.1",))
    assert listed.pop("_meta")["hostvars"]["b"]["ansible_host"] == "no-address.invalid"
    assert listed.pop("power_halted") == {"hosts": ["b"]}
    groups = ("host_n_1", "power_running", "tag_web", "tag_web_test")
    assert listed == {group: {"hosts": ["a"]} for group in groups}


def test_a_vm_that_was_reverted_to_a_replica_is_listed_but_a_replica_is_not() -> None:
    reverted = {"name_label": "a", "held_replica": {"copied": "x"}}
    replica = {"name_label": "b", "held_replica": {"source": "home", "copied": "x"}}
    assert [*inventory_of(reverted, replica)["_meta"]["hostvars"]] == ["a"]


def test_a_tag_is_nested_as_in_filters() -> None:
    assert {"tag_web", "tag_web_test"} <= inventory_of({"tags": [" /web//test/"]}).keys()


def test_a_deeply_nested_tag_does_not_inflate_the_inventory() -> None:
    tag = "a/" * 2_000
    assert len(json.dumps(inventory_of({"tags": [tag]}))) < 20 * len(tag)


@pytest.mark.parametrize("valid", [(), ("192.0.2.1", "2001:db8::2")])
def test_only_valid_addresses_of_a_guest_are_used(valid: tuple[str, ...]) -> None:
    hostile = (TEMPLATE, "2001:db8::1%{{x}}", "-oProxyCommand=x", "127.0.0.1", "::ffff:127.0.0.1")
    listed = inventory_of(HOSTILE_VM, reported=(*hostile, *valid))
    (variables,) = listed["_meta"]["hostvars"].values()
    assert variables["vmpool_addresses"] == [*valid]
    assert "{{" not in json.dumps(listed).replace(json.dumps({"__ansible_unsafe": TEMPLATE}), "")


@pytest.mark.nightly
def test_ansible_evaluates_no_name_or_tag(pytestconfig: pytest.Config, tmp_path: Path) -> None:
    require_programs(pytestconfig, "ansible")
    script = tmp_path / "inventory"
    script.write_text(f"#!/bin/sh\necho '{json.dumps(inventory_of(HOSTILE_VM))}'\n")
    script.chmod(0o755)
    message = "msg={{vmpool_name}},{{vmpool_tags[0]}}"
    done = subprocess.run(
        ["ansible", "-i", script, "all", "-m", "debug", "-a", message],
        env=user_environment(tmp_path, tmp_path),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=True,
    )
    assert f"{TEMPLATE},{TEMPLATE}" in done.stdout
