"""The Audit log view searches, exports and verifies the whole log."""

import csv
import json
from pathlib import Path

import pytest

from tests.support.browser import needs_browser, open_view
from tests.support.pool import until

pytestmark = [needs_browser, pytest.mark.nightly]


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


def test_an_export_has_the_steps_of_an_action_that_spans_two_responses(page, xenapi, make_vm):
    make_vm("spanning")
    action, *_, end = xenapi.event.search_log({"limit": "1"})
    steps = [action | {"row": "step", "message": message} for message in ("earlier", "later")]

    def respond(route):
        call = route.request.post_data_json
        if call["method"] != "event.search_log":
            return route.continue_()
        is_first = "before" not in call["params"][1]
        rows = [action, steps[is_first], end | {"before": "2" if is_first else ""}]
        return route.fulfill(json={"jsonrpc": "2.0", "id": call["id"], "result": rows})

    view = open_view(page, "Audit log")
    page.route("**/jsonrpc", respond)
    with page.expect_download() as download:
        view.get_by_role("button", name="Export JSON Lines").click()
    lines = Path(download.value.path()).read_text().splitlines()
    assert [json.loads(x)["message"] for x in lines] == [action["message"], "earlier", "later"]
