"""Events through the XenAPI SDK: following tokens gives the same state as a full read."""

import json
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.events import SILENT, WAIT_S, ops, token_now
from tests.e2e.sdk.life_cycle import in_thread
from tests.support.pool import RunningPool, refusal

QUIET_S = 0.3


def test_an_empty_token_returns_all_objects(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("told")

    batch = xenapi.event_from(["*"], "", 0.0)

    told = {(event["class"], event["ref"]): event for event in batch["events"]}
    assert {event["operation"] for event in batch["events"]} == {"add"}
    assert told["vm", vm]["snapshot"] == xenapi.VM.get_record(vm)
    assert {ref for kind, ref in told if kind == "host"} == set(xenapi.host.get_all())
    assert batch["valid_ref_counts"]["vm"] == len(xenapi.VM.get_all())
    assert isinstance(batch["valid_ref_counts"]["vm"], int)


def test_a_client_gets_only_the_fields_that_it_names(xenapi: Any, make_vm: MakeVm) -> None:
    make_vm("brief")
    wanted = {"vm": ["name_label", "power_state"]}
    events = xenapi.event_from(["vm", "host"], "", 0.0, wanted)["events"]
    fields = {event["class"]: event["snapshot"].keys() for event in events}
    assert fields["vm"] == {"name_label", "power_state"}
    assert len(fields["host"]) > 2


def test_a_vms_life_is_reported_as_add_mod_and_del(xenapi: Any, make_vm: MakeVm) -> None:
    token = token_now(xenapi)
    vm = make_vm()
    added = xenapi.event_from(["vm"], token, WAIT_S)
    xenapi.VM.start(vm, False, False)
    changed = xenapi.event_from(["vm"], added["token"], WAIT_S)
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)
    gone = xenapi.event_from(["vm"], changed["token"], WAIT_S)

    assert (ops(added), ops(changed), ops(gone)) == ([("add", vm)], [("mod", vm)], [("del", vm)])
    assert changed["events"][0]["snapshot"]["power_state"] == "Running"
    assert "snapshot" not in gone["events"][0]
    assert ops(xenapi.event_from(["vm"], "", 0.0)).count(("del", vm)) == 0


def test_a_vms_life_is_reported_in_alerts_too(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm()
    uuid, token = xenapi.VM.get_uuid(vm), token_now(xenapi)
    xenapi.VM.start(vm, False, False)
    xenapi.VM.hard_shutdown(vm)

    batch = xenapi.event_from(["message"], token, WAIT_S)

    said = [event["snapshot"] for event in batch["events"]]
    # On a busy machine, the pool may raise additional alerts.
    assert [(each["name"], each["priority"]) for each in said if each["obj_uuid"] == uuid] == [
        ("VM_STARTED", "5"),
        ("VM_SHUTDOWN", "5"),
    ]


def test_an_object_created_and_destroyed_between_two_calls_is_not_reported(
    xenapi: Any, make_vm: MakeVm
) -> None:
    token = token_now(xenapi)
    xenapi.VM.destroy(make_vm())
    assert ops(xenapi.event_from(["vm"], token, QUIET_S)) == []


def test_many_changes_of_one_vm_are_one_event_with_its_last_state(
    xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm()
    token = token_now(xenapi)
    for number in range(5):
        xenapi.VM.set_name_label(vm, f"name-{number}")

    batch = xenapi.event_from(["vm"], token, WAIT_S)

    assert ops(batch) == [("mod", vm)]
    assert batch["events"][0]["snapshot"]["name_label"] == "name-4"


def test_only_the_requested_events_are_reported(xenapi: Any, make_vm: MakeVm) -> None:
    wanted, other = make_vm(), make_vm()
    token = token_now(xenapi)
    xenapi.VM.set_name_label(other, "other")
    # Unlike hosts, roles never change in the background.
    assert ops(xenapi.event_from([f"vm/{wanted}", "role"], token, QUIET_S)) == []
    xenapi.VM.set_name_label(wanted, "wanted")
    assert ops(xenapi.event_from([f"vm/{wanted}"], token, WAIT_S)) == [("mod", wanted)]


def test_a_call_without_events_times_out(xenapi: Any) -> None:
    token = token_now(xenapi)
    batch = xenapi.event_from(["vm"], token, QUIET_S)
    assert batch["events"] == []
    assert batch["token"] >= token


def test_a_waiting_client_is_notified_immediately(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    token = token_now(xenapi)
    with pool.session() as listener:
        thread, heard = in_thread(lambda: listener.event_from(["vm"], token, 60.0))
        vm = make_vm()
        thread.join(WAIT_S)
    assert [ops(batch) for batch in heard] == [[("add", vm)]]


def test_an_injected_event_is_a_barrier(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm()
    start = token_now(xenapi)

    barrier = xenapi.event.inject("VM", vm)

    batch = xenapi.event_from(["vm"], start, WAIT_S)
    assert ops(batch) == [("mod", vm)]
    assert start <= barrier < batch["token"]
    assert ops(xenapi.event_from(["vm"], barrier, WAIT_S)) == [("mod", vm)]
    assert refusal(xenapi.event.inject, "VM", "OpaqueRef:nope") == [
        *("HANDLE_INVALID", "VM", "OpaqueRef:nope")
    ]


def test_event_next_reports_the_registered_classes(xenapi: Any, make_vm: MakeVm) -> None:
    xenapi.event.register(["vm"])
    vm = make_vm()
    (event,) = xenapi.event.next()
    assert (event["class"], event["operation"], event["ref"]) == ("vm", "add", vm)
    xenapi.VM.set_name_label(vm, "again")
    (event,) = xenapi.event.next()
    assert (event["operation"], event["snapshot"]["name_label"]) == ("mod", "again")

    xenapi.event.unregister(["vm"])
    assert refusal(xenapi.event.next)[0] == "SESSION_NOT_REGISTERED"


def test_a_blocked_call_ends_with_its_session(pool: RunningPool) -> None:
    session = pool.log_in()
    token = pool.call("event.from", session, ["pool"], "", 0.0)["token"]
    thread, heard = in_thread(lambda: pool.call("event.from", session, ["vm"], token, 60.0))
    thread.join(QUIET_S)
    assert heard == []

    pool.call("session.logout", session)

    thread.join(WAIT_S)
    assert heard == [["SESSION_INVALID", session]]


@pytest.mark.nats
def test_tokens_and_references_outlive_a_restart_of_the_whole_pool(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    kept, renamed, doomed = make_vm("kept"), make_vm("renamed"), make_vm("doomed")
    uuid = xenapi.VM.get_uuid(kept)
    token = token_now(xenapi)
    xenapi.VM.destroy(doomed)

    pool.restart()

    with pool.session() as later:
        later.VM.set_name_label(renamed, "renamed after the restart")
        batch = later.event_from(["vm"], token, WAIT_S)
        assert set(ops(batch)) == {("mod", renamed), ("del", doomed)}
        assert later.VM.get_by_uuid(uuid) == kept
        for vm in (kept, renamed):
            later.VM.destroy(vm)


def test_following_tokens_gives_the_same_state_as_a_full_read(xenapi: Any, make_vm: MakeVm) -> None:
    picture: dict[str, Any] = {}

    def follow(token: str) -> str:
        batch = xenapi.event_from(["vm"], token, 0.0)
        for event in batch["events"]:
            if event["operation"] == "del":
                picture.pop(event["ref"])
            else:
                picture[event["ref"]] = event["snapshot"]
        following: str = batch["token"]
        return following

    token = follow("")
    vms = [make_vm(f"followed-{number}", platform=SILENT) for number in range(4)]
    token = follow(token)
    xenapi.VM.start(vms[0], False, False)
    xenapi.VM.destroy(vms[1])
    token = follow(token)
    xenapi.VM.pause(vms[0])
    xenapi.VM.add_to_other_config(vms[2], "key", "value")
    follow(token)

    whole = xenapi.event_from(["vm"], "", 0.0)["events"]
    assert picture == {event["ref"]: event["snapshot"] for event in whole}


def test_the_audit_log_records_who_did_what_when_and_why(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("audited", platform=SILENT)
    xenapi.VM.start(vm, False, False)
    xenapi.VM.hard_shutdown(vm)

    told = xenapi.event.get_log({"ref": vm})
    assert [int(event["sequence"]) for event in told] == sorted(int(e["sequence"]) for e in told)
    story = [event for event in told if not event["type"].startswith("Task")]
    assert [(event["type"], event["actor"].partition(":")[0]) for event in story] == [
        ("VmCreated", "user"),
        ("OperationAccepted", "user"),
        ("VmStarted", "host"),
        ("OperationAccepted", "user"),
        ("VmHalted", "host"),
    ]
    assert [story[1]["actor"], story[1]["cause"]] == [f"user:{pool.user}", "VM.start"]
    begun = [json.loads(e["detail"])["task"] for e in told if e["type"] == "OperationAccepted"]
    ended = [json.loads(e["detail"])["task"] for e in told if e["type"] == "TaskSucceeded"]
    assert len(begun) == 2
    assert begun == ended
    assert refusal(xenapi.event.get_log, {"color": "red"})[0] == "INVALID_VALUE"


def test_the_events_before_a_given_event_are_listed_without_bookkeeping_events(
    xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("told", platform=SILENT)
    xenapi.VM.start(vm, False, False)
    wanted = {"ref": vm, "bookkeeping": "false", "limit": "2"}

    *_, started, ended = xenapi.event.get_log({**wanted, "before": str(2**60)})

    assert started["text"].startswith(f"{vm} is Running on OpaqueRef:")
    earlier = xenapi.event.get_log({**wanted, "before": started["sequence"]})
    assert [event["type"] for event in earlier] == ["VmCreated", "OperationAccepted"]
    assert ended["type"] == "TaskSucceeded"


def test_a_session_for_a_past_state_shows_the_pool_as_it_was(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("early")
    early = xenapi.event.get_log({"ref": vm, "before": str(2**60)})[-1]
    xenapi.VM.set_name_label(vm, "late")
    xenapi.VM.start(vm, False, False)
    late = xenapi.event.get_log({"ref": vm, "before": str(2**60)})[-1]

    def name_and_state(moment: str) -> tuple[str, str]:
        past = xenapi.session.create_historical(moment)
        record = pool.call("VM.get_record", past, vm)
        told = pool.call("event.from", past, ["vm"], "", 0.0)["events"]
        assert record in [event["snapshot"] for event in told]
        assert refusal(pool.call, "VM.start", past, vm, False, False)[0] == "OPERATION_NOT_ALLOWED"
        return record["name_label"], record["power_state"]

    assert name_and_state(early["sequence"]) == ("early", "Halted")
    assert name_and_state(late["time"]) == ("late", "Running")
    assert name_and_state(early["time"]) == ("early", "Halted")
    assert refusal(xenapi.session.create_historical, "yesterday")[0] == "INVALID_VALUE"
