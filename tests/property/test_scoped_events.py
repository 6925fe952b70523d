"""Successive event.from results add up to what a scoped user may see (I10, I32)."""

import asyncio
from contextlib import suppress
from typing import Any, Final, cast

from hypothesis import example, given, settings
from hypothesis import strategies as st

from pool_master.core.state.pool import TABLE_OF_CLASS
from pool_master.shell.http.calls import Call, Success
from shared.xenapi.enums import Role
from tests.fuzz.pools import NEW_DRIVE
from tests.support.scopes import PEER, WEB, Teams, User, two_teams
from vmpool.simulator.clients.client import Refused

STEPS: Final = (
    *("give", "give", "take", "take", "group", "ungroup", "start", "stop", "snapshot", "clone"),
    *("destroy", "share", "detach", "alert", "look", "look", "forget"),
)


class Follower:
    """A client that knows only what event.from has told it."""

    def __init__(self, user: User) -> None:
        self.user, self.token = user, ""
        self.known: dict[str, dict[str, Any]] = {name.lower(): {} for name in TABLE_OF_CLASS}

    def look(self) -> None:
        """Catch up, and compare with the lists."""
        batch = self.user.call("event.from", ["*"], self.token, 0.0)
        for event in batch["events"]:
            table = self.known[event["class"]]
            assert (event["ref"] in table) == (event["operation"] != "add"), event
            table.pop(event["ref"], None)
            if event["operation"] != "del":
                table[event["ref"]] = event["snapshot"]
        self.token = batch["token"]
        for name in TABLE_OF_CLASS:
            assert self.known[name.lower()] == self.user.call(f"{name}.get_all_records"), name
            assert batch["valid_ref_counts"][name.lower()] == len(self.known[name.lower()])


def calls_of(teams: Teams, step: str, vm: str, group: str) -> tuple[Any, ...]:
    record = teams.pool.record("VM", vm)
    vbd = next(iter(record["VBDs"]), "")
    disk = next(iter(teams.pool.records("VDI")))
    calls: dict[str, tuple[Any, ...]] = {
        "give": ("VM.add_tags", vm, "web"),
        "take": ("VM.remove_tags", vm, "web"),
        "group": ("VM.set_groups", vm, [group]),
        "ungroup": ("VM.set_groups", vm, []),
        "start": ("Async.VM.start", vm, False, False),
        "stop": ("Async.VM.hard_shutdown", vm),
        "snapshot": ("VM.snapshot", vm, "snapshot"),
        "clone": ("VM.clone", vm, "clone"),
        "destroy": ("VM.destroy", vm),
        "share": ("VBD.create", {**NEW_DRIVE, "userdevice": "autodetect", "VM": vm, "VDI": disk}),
        "detach": ("VBD.destroy", vbd),
        "alert": ("message.create", "NOTE", "3", "VM", record["uuid"], ""),
    }
    return calls[step]


@settings(max_examples=max(20, settings().max_examples // 5), deadline=None)
@given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 5)), min_size=8, max_size=30))
@example(
    [
        *(("give", 0), ("destroy", 0), ("group", 1), ("snapshot", 0)),
        *(("clone", 1), ("look", 0), ("destroy", 3)),
    ]
)
def test_events_add_up_to_what_the_user_sees(steps: list[tuple[str, int]]) -> None:
    with two_teams() as teams:
        call = teams.pool.call
        group = call("VM_group.create", {"name_label": "shop", "placement": "normal"})
        scope = (WEB, f"group:{call('VM_group.get_uuid', group)}")
        follower = Follower(teams.user("anna", Role.READ_ONLY, *scope))
        follower.look()
        for step, number in steps:
            records = teams.pool.records("VM").items()
            vms = [
                x for x, vm in records if x not in teams.templates and not vm["is_control_domain"]
            ]
            if step == "look":
                follower.look()
            elif step == "forget":  # As the next leader, which remembers nothing.
                cast("Any", teams.api._shell_calls)._events._visibility._entries.clear()
            elif vms:
                with suppress(Refused):
                    call(*calls_of(teams, step, vms[number % len(vms)], group))
        follower.look()


def test_the_deletion_of_a_hidden_vm_is_reported_for_the_alert_that_names_it() -> None:
    with two_teams() as teams:
        call, follower = teams.pool.call, Follower(teams.user("anna", Role.READ_ONLY, WEB))
        hidden = call("VM.get_uuid", teams.db)
        call("message.create", "NOTE", "3", "VM", call("VM.get_uuid", teams.web), hidden)
        follower.look()
        call("VM.destroy", teams.db)
        follower.look()


def test_a_waiting_call_is_answered_for_a_vm_that_comes_and_not_for_a_hidden_one() -> None:
    with two_teams() as teams:
        anna = teams.user("anna", Role.READ_ONLY, WEB)
        anna.call("event.register", ["vm"])
        token = anna.call("event.from", ["vm"], "", 0.0)["token"]
        asked = Call(method="event.from", parameters=[anna.session, ["vm"], token, 300.0])
        waiting = teams.pool.loop.create_task(teams.api.call(asked, PEER))
        teams.pool.call("VM.set_name_description", teams.db, "changed")
        teams.pool.wait(5.0)
        assert not waiting.done()

        teams.pool.call("VM.add_tags", teams.db, "web")
        answer = teams.pool.run(asyncio.wait_for(waiting, 5.0))
        assert isinstance(answer, Success)
        for events in (cast("Any", answer.value)["events"], anna.call("event.next")):
            assert [(x["operation"], x["ref"]) for x in events] == [("add", teams.db)]
