"""The Audit log view and the timeline cover the whole log, wherever the pool ends its responses."""

import csv
import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.browser import answer_calls, needs_browser, open_view
from tests.support.pool import until

pytestmark = [needs_browser, pytest.mark.nightly]

SHORT_PAGE = 150


def test_an_old_deletion_is_found_and_exported_as_text(page, xenapi, make_vm):
    vm = xenapi.VM.clone(original := make_vm("original"), "first-name")
    xenapi.VM.set_name_label(vm, name := '=SUM(1), "gone"')
    xenapi.VM.destroy(vm)
    for number in range(120):
        xenapi.VM.set_name_description(original, str(number))
    view = open_view(page, "Audit log")
    deletion = view.get_by_text(f"{name} was deleted")
    view.get_by_role("button", name="Show more").wait_for()
    assert not deletion.count()

    view.get_by_label("Filter by object").fill("first-name")
    deletion.wait_for()
    view.get_by_label("Filter by object").fill("")
    deletion.wait_for(state="detached")
    page.get_by_role("searchbox").first.fill("gone dele")
    deletion.wait_for()

    def export(label):
        with page.expect_download() as download:
            view.get_by_role("button", name=label).click()
        return Path(download.value.path()).read_text("utf-8-sig").splitlines()

    (row,) = csv.DictReader(export("Export CSV"))
    assert (row["message"], row["initiator"]) == (f"'{name} was deleted", "user:root")
    assert [json.loads(x)["message"] for x in export("Export JSON Lines")] == [
        f"{name} was deleted"
    ]


def test_the_log_is_verified_on_request(page, xenapi):
    before = xenapi.event.get_log_status()["verified_at"]
    view = open_view(page, "Audit log")
    view.get_by_role("button", name="Verify log").click()
    until(lambda: xenapi.event.get_log_status()["verified_at"] > before, what="the verification")
    view.get_by_text("The log was intact at").wait_for()


def test_an_action_that_spans_two_responses_is_listed_once_with_all_steps(page, xenapi, make_vm):
    make_vm("spanning")
    action, *_, end = xenapi.event.search_log({"limit": "1", "routine": "true"})

    def search_log(query):
        """Return one part of an action that gets further results after the first response."""
        is_first = "before" not in query
        headlines = ["Copied a"] if is_first else ["Copied a; copied b", "Lost c"]
        step = action | {"row": "step", "message": "Later" if is_first else "Earlier"}
        rows = [action | {"message": message, "last": "0"} for message in headlines]
        return [*rows, step, end | {"before": "2" if is_first else ""}]

    answer_calls(page, "event.search_log", search_log)
    view = open_view(page, "Audit log")
    view.get_by_role("button", name="Show more").click()
    view.get_by_text("Earlier", exact=True).wait_for()
    expected = ["Copied a; copied b", "Lost c", "Earlier", "Later"]
    assert view.locator("tbody :is(summary, li:visible)").all_inner_texts() == expected

    with page.expect_download() as download:
        view.get_by_role("button", name="Export JSON Lines").click()
    lines = Path(download.value.path()).read_text().splitlines()
    assert [json.loads(x)["message"] for x in lines] == expected


def test_the_expanders_reach_every_step_and_every_routine_action(page, xenapi, make_vm):
    make_vm("large")
    action, *_, end = xenapi.event.search_log({"limit": "1", "routine": "true"})
    # Every second event is a hidden one.
    events = [
        action
        | {"sequence": str(n), "part": "step", "message": f"Step {n}"}
        | {"type": "TaskUpdated" if n % 2 else "VdiCreated"}
        for n in range(1, 501)
    ]
    routine = {"row": "routine", "count": "250", "is_complete": "true"}

    def search_log(query):
        if query["routine"] != "only":
            large = action | {"message": "Did much", "last": "0"}
            return [large, routine | {"after": "0", "before": "251"}, end | {"before": ""}]
        numbers = range(int(query["before"]) - 1, 0, -1)[:SHORT_PAGE]
        rows = [action | {"action": str(n), "message": f"Job {n}"} for n in numbers]
        return [*rows, end | {"before": "" if 1 in numbers else str(numbers[-1])}]

    answer_calls(page, "event.search_log", search_log)
    answer_calls(page, "event.get_log", lambda query: short_page(events, query))
    view = open_view(page, "Audit log")
    shown = {}
    for summary in ("Did much", "250 routine actions"):
        expander = view.locator("details").filter(has_text=summary)
        expander.get_by_text(summary).click()
        expander.locator("li").nth(1).wait_for()
        if (more := expander.get_by_role("button", name="Show more")).count():
            more.click()
            more.wait_for(state="detached")
        shown[summary] = [int(x.split()[-1]) for x in expander.locator("li").all_inner_texts()]
    assert shown == {"Did much": [*range(2, 501, 2)], "250 routine actions": [*range(250, 0, -1)]}


def test_a_history_that_was_cut_short_does_not_deny_earlier_events(page):
    end = {"row": "end", "before": "2", "is_cut_short": "true", "note": ""}
    answer_calls(page, "event.search_log", lambda _query: [end])
    page.get_by_role("link", name="host1", exact=True).first.click()
    panel = page.get_by_role("complementary", name="host1")
    panel.get_by_role("link", name="History").click()
    panel.get_by_role("button", name="Load more").wait_for()
    assert not panel.get_by_text("No events.").count()


def test_the_timeline_reaches_an_event_before_many_hidden_ones(page, xenapi, make_vm):
    make_vm("marked")
    real, now = xenapi.event.get_log({"type": "VmCreated"})[-1], datetime.now(UTC)
    early = real | {"time": (now - timedelta(minutes=50)).isoformat()}
    events = [early] + [
        real
        | {"sequence": str(int(real["sequence"]) + n), "type": "SrMeasured", "part": "start"}
        | {"time": (now - timedelta(seconds=600 - n)).isoformat()}
        for n in range(1, 601)
    ]

    def search_log(query):
        until_time = datetime.fromisoformat(query["until"])
        found = [x for x in events if datetime.fromisoformat(x["time"]) < until_time]
        return [*(x | {"row": "event"} for x in found[-1:]), {"row": "end", "before": ""}]

    answer_calls(page, "event.search_log", search_log)
    answer_calls(page, "event.get_log", lambda query: short_page(events, query))
    page.get_by_role("button", name="History").click()
    page.locator(".slider i").wait_for()
    page.get_by_role("button", name="Previous event").click()
    page.wait_for_url(f"**moment={early['sequence']}**")


def short_page(events, query):
    """Answer `event.get_log` with fewer events than its limit, as a scoped user may see it."""
    if "wait" in query:
        return None
    count = min(int(query["limit"]), SHORT_PAGE)
    if "before" in query:
        return [x for x in events if int(x["sequence"]) < int(query["before"])][-count:]
    return [x for x in events if int(x["sequence"]) > int(query["after"])][:count]
