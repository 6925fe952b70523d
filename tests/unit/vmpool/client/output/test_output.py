"""CLI output: quantities, states, errors and history."""

import io
import json
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from rich.text import Text

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.log.events import EVENT_TYPES
from pool_master.core.schema.datamodel import MANDATORY
from pool_master.core.vm.creation import CONSTRUCTOR_MEMBERS
from pool_master.shell.log.event_descriptions import (
    BOOKKEEPING_EVENTS,
    NameResolver,
    actor_name,
    describe,
    sentence_of,
)
from shared.process.control_characters import REPLACEMENT, sanitize_line
from shared.xenapi import errors
from shared.xenapi.advice import ADVICE
from tests.unit.vmpool.client.output.records import HOSTS, MIB, host_of, printed, vm_of
from vmpool.cli.vm import command as vm
from vmpool.cli.vm.listing import ListedVm
from vmpool.client.errors import ApiError, UsageError
from vmpool.client.output import views as view
from vmpool.client.output.advice import explain
from vmpool.client.output.records import plain_record
from vmpool.client.output.render import Terminal, as_json, print_raw, state_text, table, usage_bar
from vmpool.client.output.sizes import (
    format_size,
    format_span,
    parse_capacity,
    parse_size,
    parse_time,
)
from vmpool.client.pool_client import leader_url
from vmpool.client.vm_record import vm_record


def test_awaited_hosts_are_named_with_advice() -> None:
    hosts = {"a": {"name_label": "host1"}, "b": {"name_label": "host2"}, "c": {"name_label": "x"}}
    names = view.awaited_hosts({"ha_awaited_hosts": ["a", "b"]}, hosts)
    assert view.awaited_hosts_notice(names).startswith(
        "host1, host2 became unreachable at the same time"
    )
    assert view.awaited_hosts({"ha_awaited_hosts": []}, hosts) == ()


def test_a_pause_of_high_availability_is_shown_while_it_lasts() -> None:
    assert "until 2026-12-21 14:22 UTC" in view.ha_pause_notice(
        {"ha_paused_until": "20261221T14:22:17Z"}
    )
    assert view.ha_pause_notice({"ha_paused_until": "19700101T00:00:00Z"}) == ""


def test_a_name_cannot_inject_escape_sequences_or_table_rows(
    capsys: pytest.CaptureFixture[str],
) -> None:
    terminal, rows = Terminal(), table("NAME", "STATE")
    name = "data\x1b[1A\x1b[2K\nfake  Running"
    rows.add_row(name, "Halted")
    rows.add_row(Text(name), "Halted")
    terminal.out.print(rows)
    terminal.print_text(name)
    shown = capsys.readouterr().out
    assert "\x1b" not in shown
    assert [line[:4] for line in shown.splitlines()] == ["NAME", "data", "data", "data", "fake"]


def test_control_characters_in_names_are_kept_for_programs_and_removed_for_terminals(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "a\x1b[2J\x9bb\tc\n"
    print_raw(name, end="")
    assert capsys.readouterr().out == name
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_raw(name, end="")
    assert capsys.readouterr().out == f"a{REPLACEMENT}[2J{REPLACEMENT}b\tc\n"
    assert json.loads(as_json(name)) == name
    assert as_json(name).isprintable()


@pytest.mark.parametrize("character", ["\x9b", "\r", "\u202e", "\u2067", "\u2028"])
def test_no_character_of_a_name_changes_how_the_rest_of_its_line_is_read(character: str) -> None:
    assert sanitize_line(f"web{character}1") == f"web{REPLACEMENT}1"
    assert (
        sanitize_line("Büro \N{FAMILY} \N{HEBREW LETTER ALEF}")
        == "Büro \N{FAMILY} \N{HEBREW LETTER ALEF}"
    )


def test_a_live_host_that_lacks_a_network_of_others_is_named() -> None:
    hosts = {name: {"name_label": name} for name in ("n1", "n2", "n3")}
    networks = {name: {"name_label": name} for name in ("lan", "office", "virbr0")}

    def pif(network: str, host: str, **more: Any) -> dict[str, Any]:
        usual = {"currently_attached": True, "physical": True, "VLAN": "-1"}
        return {**usual, "network": network, "host": host, **more}

    pifs = [
        *(pif("lan", host) for host in hosts),
        pif("office", "n1", physical=False, VLAN="5"),
        pif("office", "n2", physical=False, VLAN="5", currently_attached=False),
        pif("virbr0", "n1", physical=False),
    ]
    shown = view.missing_networks(networks, dict(enumerate(pifs)), hosts, frozenset({"n3"}))  # type: ignore[arg-type]
    assert shown == {"n2": ("office",)}


# --- amounts and times


@pytest.mark.parametrize(
    ("text", "amount"),
    [
        ("0", 0),
        ("1048576", MIB),
        ("96MiB", 96 * MIB),
        ("96 mib", 96 * MIB),
        ("1.5G", 1536 * MIB),
        ("2GB", 2 * 10**9),
        ("512k", 512 * 1024),
    ],
)
def test_sizes_are_parsed_in_common_notations(text: str, amount: int) -> None:
    assert parse_size(text) == amount


@pytest.mark.parametrize("text", ["", "lots", "-1", "1.2.3M", "5 parsecs", "1e3", "99999999999TiB"])
def test_an_invalid_size_is_a_usage_error(text: str) -> None:
    with pytest.raises(UsageError):
        parse_size(text)


def test_memory_without_its_unit_is_refused() -> None:
    assert parse_capacity("96MiB") == 96 * 2**20
    with pytest.raises(UsageError, match="only 5 bytes"):
        parse_capacity("5")


@given(st.integers(0, 2**50))
def test_a_formatted_size_is_close_to_the_exact_value(amount: int) -> None:
    assert parse_size(format_size(amount)) == pytest.approx(amount, rel=0.06)


def test_sizes_and_durations_are_formatted_compactly() -> None:
    assert [format_size(x) for x in (0, 96 * MIB, 1536 * MIB)] == ["0 B", "96 MiB", "1.5 GiB"]
    assert [format_span(x) for x in (3, 130, 9_000, 200_000)] == ["3 s", "2 min", "2 h", "2 d"]


def test_times_are_relative_or_iso() -> None:
    now = datetime(2024, 5, 1, 12, tzinfo=UTC)
    assert parse_time("90s", now) == now - timedelta(seconds=90)
    assert parse_time("1.5h", now) == now - timedelta(minutes=90)
    assert parse_time("2024-05-01T12:00:00+02:00", now) == now - timedelta(hours=2)
    assert parse_time("2024-05-01T12:00:00Z", now) == now
    for text in ("yesterday", "5", "9999999999w"):
        with pytest.raises(UsageError):
            parse_time(text, now)


# --- states


METRICS = {
    "m-alive": {"live": True, "memory_total": str(2**30)},
    "m-dead": {"live": False, "memory_total": str(2**30)},
}


def test_a_vm_on_a_lost_host_is_never_shown_in_good_health() -> None:
    lost = view.lost_hosts(HOSTS, METRICS)
    vms = {
        "1": vm_of("well", "h1"),
        "2": vm_of("adrift", "h2"),
        "3": vm_of("off"),
        "4": vm_of("astray", "h3"),
    }
    rows = {row.name: row for row in view.vm_rows(vms, HOSTS, lost)}
    assert lost == {"h2", "h3"}
    assert rows["well"].state == "Running"
    assert rows["adrift"].state == "Running? host unreachable"
    assert rows["astray"].is_lost
    assert not rows["off"].is_lost
    assert view.count_states(tuple(rows.values())) == {
        "Running": 1,
        "Halted": 1,
        "on an unreachable host": 2,
    }


def test_a_starting_vm_is_shown_on_the_host_where_it_will_be() -> None:
    vms = {"1": vm_of("new", scheduled_to_be_resident_on="h1", current_operations={"t": "start"})}
    (row,) = view.vm_rows(vms, HOSTS, frozenset())
    assert (row.host, row.operations) == ("alive", ("start",))


def test_templates_and_snapshots_are_not_halted_vms_nor_control_domains_listed() -> None:
    vms = {
        "1": vm_of("tpl", is_a_template=True),
        "2": vm_of("dom0", "h1", is_control_domain=True),
        "3": vm_of("before", is_a_template=True, is_a_snapshot=True),
    }
    rows = view.vm_rows(vms, HOSTS, frozenset())
    assert [(row.name, row.state) for row in rows] == [("before", "snapshot"), ("tpl", "template")]
    assert view.count_states(rows) == {}


def test_host_rows_show_the_state_and_the_reserved_memory() -> None:
    hosts = {**HOSTS, "h4": {**host_of("resting"), "enabled": False, "metrics": "m-alive"}}
    rows = {row.name: row for row in view.host_rows(hosts, METRICS, {"h1": MIB}, "h1")}
    assert [rows[x].state for x in ("alive", "dead", "unheard-of", "resting")] == [
        "live",
        "lost",
        "joining",
        "disabled",
    ]
    assert (rows["alive"].status, rows["dead"].status) == ("live", "not available")
    assert (rows["alive"].is_master, rows["dead"].is_master) == (True, False)
    assert (rows["alive"].reserved_memory, rows["alive"].memory_total) == (MIB, 2**30)


def test_an_unreachable_host_without_a_watchdog_is_not_shown_as_lost() -> None:
    hosts = {"h2": {**HOSTS["h2"], "is_unreachable": True, "has_watchdog": False}}
    (row,) = view.host_rows(hosts, METRICS, {}, "h1")
    assert (row.state, row.has_watchdog) == ("unreachable", False)


@pytest.mark.parametrize(("told", "shown"), [("reboot", "rebooting"), ("shutdown", "off")])
def test_a_host_that_was_told_to_stop_is_not_called_lost(told: str, shown: str) -> None:
    (row,) = view.host_rows(
        {"h2": {**HOSTS["h2"], "pending_power_action": told}}, METRICS, {}, "h1"
    )
    assert row.state == shown


def test_a_task_is_shown_with_the_vm_that_it_holds() -> None:
    task = {
        "uuid": "u",
        "name_label": "Async.VM.start",
        "status": "pending",
        "progress": 0.5,
        "created": "20240501T12:00:00Z",
        "error_info": [],
    }
    (row,) = view.task_rows({"t": task}, {"t": {"title": "Start web", "vm_name": "web"}})
    assert (row.title, row.about, row.progress, row.is_running) == ("Start web", "web", 0.5, True)
    assert view.task_rows({"t": task}, {})[0].title == "Async.VM.start"


def test_a_name_is_never_read_as_markup() -> None:
    (row,) = view.vm_rows({"1": vm_of("[bold red]x[/]", "h1")}, HOSTS, frozenset())
    rows = (ListedVm(**asdict(row), current_vcpus=1, current_memory=1, addresses=()),)
    assert "[bold red]x[/]" in printed(vm._vm_table(rows, Terminal()))


def test_a_long_name_is_wrapped_in_its_column() -> None:
    rows = table("NAME", "VCPUS", "STATE", right=("VCPUS",))
    rows.add_row("the database of 会计", "2", Text("Halted", "dim"))
    rows.add_row("x" * 13, "16", "Running")
    assert [line.rstrip() for line in printed(rows, width=30).splitlines()] == [
        "NAME          VCPUS  STATE",
        "the database      2  Halted",
        "of 会计",
        "xxxxxxxxxxxx     16  Running",
        "x",
    ]


def test_a_table_that_is_too_wide_loses_no_text() -> None:
    rows = table("SETTING", "VALUE", "REASON")
    rows.add_row("rto-s", "1200", "the longest acceptable downtime after a failure")
    assert [line.rstrip() for line in printed(rows, width=42).splitlines()] == [
        "SETTING  VALUE  REASON",
        "rto-s    1200   the longest acceptable",
        "                downtime after a failure",
    ]


def test_a_terminal_shows_the_states_in_a_table_in_their_colours() -> None:
    rows, shown = table("NAME", "STATE"), io.StringIO()
    rows.add_row("web", state_text("Running"))
    Console(file=shown, color_system="standard", no_color=False, width=80).print(rows)
    assert "web   \x1b[32mRunning\x1b[0m" in shown.getvalue()


def test_a_bar_is_filled_in_proportion_to_its_value() -> None:
    assert [usage_bar(share, 4).plain for share in (-1, 0, 0.5, 1, 7)] == [
        "░░░░",
        "░░░░",
        "██░░",
        "████",
        "████",
    ]


def test_json_output_contains_the_unformatted_rows() -> None:
    (row,) = view.vm_rows({"1": vm_of("web", "h1")}, HOSTS, frozenset())
    told = json.loads(as_json([row]))
    assert told[0]["memory"] == 96 * MIB
    assert told[0]["is_lost"] is False


# --- refusals


def test_every_failure_of_the_api_has_its_advice() -> None:
    codes = {
        one.code for one in errors.XenApiError.__subclasses__() if one.__name__ != "ReportedError"
    }
    assert codes - ADVICE.keys() == set()


def test_the_advice_for_a_locked_disk_names_the_image() -> None:
    refusal = ApiError(errors.DiskLocked("/srv/a.qcow2", "Failed to get lock").description)
    assert "locked by another process (/srv/a.qcow2)" in explain(refusal)


def test_advice_replaces_references_with_names() -> None:
    refusal = ApiError(["VM_BAD_POWER_STATE", "OpaqueRef:1", "halted", "running"])
    refusal.names["OpaqueRef:1"] = "web"
    assert explain(refusal) == (
        "VM_BAD_POWER_STATE: web is running, but must be halted. Shut it down with "
        "`vmpool vm stop web`."
    )


@pytest.mark.parametrize(
    ("method", "states", "ending"),
    [
        ("Async.VM.start", ("halted", "running"), "web is already running, so nothing was done."),
        ("VM.start_on", ("halted", "suspended"), "Continue it with `vmpool vm resume web`."),
        ("VM.clean_shutdown", ("running", "halted"), "is already halted, so nothing was done."),
        ("VM.destroy", ("halted", "running"), "Shut it down with `vmpool vm stop web`."),
    ],
)
def test_the_advice_on_a_power_state_leads_to_the_aim_of_the_call(
    method: str, states: tuple[str, str], ending: str
) -> None:
    assert explain(ApiError(["VM_BAD_POWER_STATE", "web", *states], method)).endswith(ending)


def test_a_name_in_a_suggested_command_is_one_shell_word() -> None:
    refusal = ApiError(["OPERATION_BLOCKED", "OpaqueRef:1", "precious"])
    refusal.names["OpaqueRef:1"] = "before upgrade; reboot"
    assert "blocked for before upgrade; reboot: precious" in explain(refusal)
    assert "`vmpool vm set 'before upgrade; reboot' --no-deletion-protection`" in explain(refusal)


def test_advice_gives_memory_in_readable_units() -> None:
    told = explain(ApiError(["HOST_NOT_ENOUGH_FREE_MEMORY", str(2**31), str(96 * MIB)]))
    assert "96 MiB of free memory, but 2 GiB is required" in told


def test_advice_covers_a_vm_that_fits_on_no_other_host() -> None:
    told = explain(ApiError(["HOST_NOT_ENOUGH_FREE_MEMORY", "web"]))
    assert "no other host has enough memory for web" in told


@pytest.mark.parametrize(
    "description", [["SOMETHING_NEW", "a\nb"], ["VM_BAD_POWER_STATE"], ["HOST_OFFLINE"]]
)
def test_an_unknown_or_short_failure_is_shown_raw_in_one_line(description: list[str]) -> None:
    told = explain(ApiError(description))
    assert told.startswith(f"{description[0]}: refused by the pool")
    assert "\n" not in told
    assert ("(a b)" in told) == (len(description) > 1)


# --- history


def event_of(
    event_type: str, detail: dict[str, Any], name_of: NameResolver, **members: str
) -> dict[str, str]:
    plain = {
        "sequence": "7",
        "time": "2024-05-01T12:00:00.000+00:00",
        "type": event_type,
        "actor": "user:root",
        "cause": "VM.start",
        "message": describe(event_type, detail, name_of),
        "actor_name": actor_name(members.get("actor", "user:root"), name_of),
    }
    return {**plain, **members}


def mandatory_detail(record_type: type) -> dict[str, Any]:
    return {
        field.name: mandatory_detail(field.type) if _is_record(field.type) else "x"
        for field in msgspec.structs.fields(record_type)
        if field.required
    }


def _is_record(field_type: object) -> bool:
    return isinstance(field_type, type) and issubclass(field_type, msgspec.Struct)


def test_every_event_has_a_description_even_if_default_fields_are_omitted() -> None:
    for name, event_type in EVENT_TYPES.items():
        chapter = sentence_of(event_of(name, mandatory_detail(event_type), str))
        assert not chapter.text.startswith(f"{name}:")
        assert "{" not in chapter.text


def test_an_event_description_uses_names_and_gives_the_host() -> None:
    names = {
        "OpaqueRef:1": "web",
        "OpaqueRef:h": "host1",
        "OpaqueRef:i": "host2",
        "h-uuid": "host1",
    }
    detail = {"operation": "pool_migrate", "vm": "OpaqueRef:1", "host": "OpaqueRef:h"}
    moved = sentence_of(
        event_of("OperationAccepted", {**detail, "destination": "OpaqueRef:i"}, names.__getitem__)
    )
    started = sentence_of(
        event_of(
            "VmStarted",
            {"vm": "OpaqueRef:1", "host": "OpaqueRef:h", "incarnation": 3},
            names.__getitem__,
            actor="host:h-uuid",
            cause="CommandSucceeded",
        )
    )
    assert moved.text == "migration of web was requested, from host1 to host2"
    assert (moved.actor, moved.cause) == ("root", "VM.start")
    assert started.text == "web is Running on host1"
    assert (started.actor, started.cause) == ("host1", "the host completed a command")


def test_an_event_of_a_newer_server_is_described_by_its_fields() -> None:
    chapter = sentence_of(
        event_of("VmTeleported", {"vm": "OpaqueRef:1", "far": True}, lambda _: "web")
    )
    assert chapter.text == "VmTeleported: vm web, far true"


def test_all_bookkeeping_event_types_exist() -> None:
    assert EVENT_TYPES.keys() >= BOOKKEEPING_EVENTS


# --- records, out and in


def test_a_vm_record_has_every_field_that_create_requires() -> None:
    model = CLASS_BY_NAME["VM"]
    fields = {field.name: field for field in model.fields}
    needed = {name for name in CONSTRUCTOR_MEMBERS if fields[name].default is MANDATORY}
    assert needed - vm_record(name="x").keys() == set()


def test_options_override_the_file_and_the_file_overrides_the_template() -> None:
    given = {"memory_static_max": 5, "VCPUs_max": 3, "PV_args": "file", "name_label": "file"}
    record = vm_record(name="option", memory=7, base=given, PV_args="")
    assert (record["name_label"], record["PV_args"], record["VCPUs_max"]) == ("option", "file", 3)
    assert record["memory_static_max"] == record["memory_dynamic_min"] == 7


def test_secure_boot_implies_uefi_and_leaves_the_other_settings() -> None:
    given = {"HVM_boot_params": {"order": "n"}, "platform": {"acpi": "true"}}
    record = vm_record(name="x", secure_boot=True, base=given)
    assert record["HVM_boot_params"] == {"order": "n", "firmware": "uefi"}
    assert record["platform"] == {"acpi": "true", "secureboot": "true", "crash-backoff": "true"}
    plain = vm_record(name="x", firmware="bios", boot_order="c")
    assert plain["HVM_boot_params"] == {"order": "c", "firmware": "bios"}
    assert plain["platform"] == {"crash-backoff": "true"}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"name": "x", "boot_order": "cz"},
        {"name": "x", "firmware": "efi"},
        {"name": "x", "firmware": "bios", "secure_boot": True},
    ],
)
def test_a_vm_without_a_name_or_with_an_unknown_boot_mode_is_refused(
    options: dict[str, Any],
) -> None:
    with pytest.raises(UsageError):
        vm_record(**options)


def test_plain_records_convert_date_fields_to_iso_but_not_user_text() -> None:
    date = "20240420T12:00:00Z"
    record = {"start_time": date, "name_label": date, "VCPUs": 2, "other_config": {"mine": date}}
    assert plain_record(record) == {**record, "start_time": "2024-04-20T12:00:00Z"}


@pytest.mark.parametrize(
    ("server", "address", "master"),
    [
        ("http://a:8080", "10.0.0.2", "http://10.0.0.2:8080"),
        ("https://a", "10.0.0.2", "https://10.0.0.2"),
        ("https://a:8443", "b:9000", "https://b:9000"),
        ("http://a:80", "fd00::2", "http://[fd00::2]:80"),
        ("http://a:80", "http://b:81", "http://b:81"),
    ],
)
def test_the_leader_url_combines_the_redirect_address_with_the_original_url(
    server: str, address: str, master: str
) -> None:
    assert leader_url(server, address) == master
