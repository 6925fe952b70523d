"""Each form of the web UI changes all or nothing, and a second submission has no effect."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import pytest

from shared.xenapi.enums import Role
from shared.xenapi.refs import role_ref
from tests.support.browser import logged_in, needs_browser, needs_playwright
from tests.support.form_cases import CASES, Case
from tests.support.pool import running_pool, until
from tests.support.vms import vm_record

pytestmark = [needs_browser, needs_playwright, pytest.mark.nightly]

USER, PASSWORD = "editor", "correct horse battery staple 9"
ADMIN: Final = role_ref(Role.POOL_ADMIN)
_QUERY: Final = re.compile(r"^event\.|\.(get|ha_get|ha_compute|preview|probe|retrieve|scan)")
# Sets a field as a user would, but also to a value that the browser does not offer or accept.
_ENTER: Final = """(control, value) => {
  control.form.noValidate = true;
  if (control.options && ![...control.options].some((each) => each.value === value))
    control.add(new Option(value, value));
  control.value = value;
  if (control.name === "security-group") control.checked = true;
  for (const type of ["input", "change"]) control.dispatchEvent(new Event(type, { bubbles: true }));
}"""
_SUBMIT_TWICE: Final = "(form) => { form.requestSubmit(); form.requestSubmit(); }"


@dataclass(frozen=True)
class Bench:
    """A page that is logged in as USER, another user's session, and the values for the cases."""

    page: Any
    xenapi: Any
    values: dict[str, str]

    def open(self, kind: str, case: Case | None = None) -> Any:
        """Open a form, and return its locator."""
        case, page = case or CASES[kind], self.page
        page.goto(f"{page.url.partition('#')[0]}#{case.route.format_map(self.values)}")
        for name in case.clicks:
            scope = page.get_by_role("complementary") if case.route.startswith("vm=") else page
            scope.get_by_role("button", name=re.compile(f"^{name}")).first.click()
        if case.after:
            before = page.locator(f"form[data-kind={case.after}]")
            self.enter(before, CASES[case.after].valid)
            before.evaluate(_SUBMIT_TWICE)
        form = page.locator(f"form[data-kind={kind}]")
        form.wait_for()
        return form

    def enter(self, form: Any, fields: dict[str, str]) -> None:
        for name, text in fields.items():
            control = form.locator(f"[name='{name}'], {name}").first if name else None
            if control and control.get_attribute("type") == "file":
                file = {"name": "a.deb", "mimeType": "text/plain", "buffer": text.encode()}
                control.set_input_files(file)
            elif control:
                control.evaluate(_ENTER, text.format_map(self.values))

    def changes(self) -> list[str]:
        """Return the audit log's sentences for everything that USER has changed."""
        entries = self.xenapi.event.get_log({"limit": "1000", "actor": USER})
        return [
            x["message"]
            for x in entries
            if x["outcome"] == "success" and x["category"] not in {"system", "data-access"}
            if not x["type"].startswith(("Task", "Login"))
        ]

    @contextmanager
    def sending_once(self) -> Iterator[None]:
        """Assert that the block sends a request other than a query, and none of them twice."""
        sent = Counter[str]()

        def count(request: Any) -> None:
            if request.method == "PUT":
                sent[request.url] += 1
            elif request.url.endswith("/jsonrpc"):
                call = request.post_data_json
                if not _QUERY.search(call["method"]) or "preview" in call["method"]:
                    sent[json.dumps([call["method"], call["params"]])[:2_000]] += 1

        self.page.on("request", count)
        try:
            yield
            until(lambda: self.page.title() and sent, what="the form has sent its request")
        finally:
            self.page.remove_listener("request", count)
        assert [x for x, n in sent.items() if n > 1 and "preview" not in x] == []


def _populate(xenapi: Any, server: str) -> dict[str, str]:
    xenapi.subject.create_user(USER, PASSWORD, ADMIN)
    xenapi.subject.create_user("anna", PASSWORD, role_ref(Role.VM_ADMIN))
    account = {"server": server, "user": "token", "password": "unused", "known_as": "home"}
    xenapi.pool.set_site_account("attic", account)
    vm, idle = (xenapi.VM.create(vm_record(name)) for name in ("edited", "idle"))
    xenapi.VIF.create({"VM": vm, "network": xenapi.network.get_all()[0], "device": "0"})
    xenapi.security_group.create({"name_label": "web"})
    card = next(x for x in xenapi.PCI.get_all_records().values() if x["pci_id"] == "0000:03:00.0")
    xenapi.PCI.disable_dom0_access(xenapi.PCI.get_by_uuid(card["uuid"]))
    return {
        "vm": xenapi.VM.get_uuid(vm),
        "idle": xenapi.VM.get_uuid(idle),
        "host": xenapi.host.get_uuid(card["host"]),
        "sr": xenapi.pool.get_default_SR(*xenapi.pool.get_all()),
        "internal": xenapi.network.create({"name_label": "internal"}),
        "pci_group": xenapi.PCI_group.create({"name_label": "gpus"}),
        "role": ADMIN,
        "password": PASSWORD,
    }


@pytest.fixture(scope="module")
def shared_bench(browser: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    directory = tmp_path_factory.mktemp("files")
    for name in ("more", "backups"):
        (directory / name).mkdir()
    with running_pool(tmp_path_factory.mktemp("forms"), hosts=2) as pool, pool.session() as xenapi:
        values = _populate(xenapi, pool.server) | {"directory": str(directory)}
        with logged_in(browser, pool.server, USER, PASSWORD, tolerated="status of 4") as page:
            yield Bench(page, xenapi, values)


@pytest.fixture
def bench(shared_bench: Bench) -> Bench:
    """The shared page, without the dialogs and notices of earlier tests."""
    page = shared_bench.page
    page.goto(f"{page.url.partition('#')[0]}#view=tasks")
    page.reload()
    page.locator("header h1").wait_for()
    return shared_bench


@pytest.mark.parametrize("kind", CASES)
def test_an_invalid_field_changes_nothing_and_no_submission_is_sent_twice(
    bench: Bench, kind: str
) -> None:
    case, page = CASES[kind], bench.page
    form, before = bench.open(kind), bench.changes()
    name, text = case.invalid
    if name:
        bench.enter(form, case.valid | {name: text})
        with bench.sending_once():
            form.evaluate(_SUBMIT_TWICE)
            page.locator("dialog [role=alert], .notices, .field-error").filter(
                has_text=re.compile(r"\w")
            ).first.wait_for()
        assert bench.changes() == before
        shown = page.locator("dialog [role=alert], .notices, .field-error").all_inner_texts()
        assert not re.search(r"record\.\w|other_config:|name_label|OpaqueRef", " ".join(shown))
    if name in case.valid or not name:
        bench.enter(form, {name: case.valid.get(name, "")})
        with bench.sending_once():
            form.evaluate(_SUBMIT_TWICE)
            for button in case.confirmations:
                page.get_by_role("button", name=button, exact=True).click()
            if case.clicks:
                form.wait_for(state="detached")


def _new_vm(bench: Bench, name: str) -> tuple[str, str]:
    vm = bench.xenapi.VM.create(vm_record(name))
    return vm, f"vm={bench.xenapi.VM.get_uuid(vm)}"


def test_a_corrected_edit_is_saved_but_does_not_undo_another_users_change(bench: Bench) -> None:
    xenapi, (vm, route) = bench.xenapi, _new_vm(bench, "kept")
    xenapi.VM.add_to_blocked_operations(vm, "destroy", "on")
    form = bench.open("vm-settings", Case(route, ("Edit",), ("", "")))
    form.get_by_label("Deletion protection").uncheck()
    bench.enter(form, {"cpus": "2000", "description": "mine"})
    form.get_by_role("button", name="Save").click()
    form.get_by_role("alert").wait_for()
    xenapi.VM.set_name_description(vm, "theirs")
    xenapi.VM.set_tags(vm, ["theirs"])

    bench.enter(form, {"cpus": "2"})
    form.get_by_role("button", name="Save").click()
    form.get_by_text("the description has changed since").wait_for()
    assert xenapi.VM.get_blocked_operations(vm) == {"destroy": "on"}

    bench.enter(form, {"description": ""})
    form.get_by_role("button", name="Save").click()
    form.wait_for(state="detached")
    record = xenapi.VM.get_record(vm)
    assert (record["blocked_operations"], record["VCPUs_max"]) == ({}, "2")
    assert (record["name_description"], record["tags"]) == ("theirs", ["theirs"])


def test_a_size_that_no_host_has_is_saved_only_if_the_user_insists(bench: Bench) -> None:
    vm, route = _new_vm(bench, "large")
    form = bench.open("vm-settings", Case(route, ("Edit",), ("", "")))
    bench.enter(form, {"memory": "4000"})
    form.get_by_role("button", name="Save").dblclick()
    question = bench.page.get_by_role("dialog", name="VM cannot start")
    question.get_by_text("host1 has too little memory").wait_for()
    assert int(bench.xenapi.VM.get_memory_static_max(vm)) < 4000 << 30

    question.get_by_role("button", name="Change anyway").click()

    form.wait_for(state="detached")
    assert int(bench.xenapi.VM.get_memory_static_max(vm)) == 4000 << 30


def test_a_running_guest_gets_another_network_and_address(bench: Bench) -> None:
    xenapi, (vm, route) = bench.xenapi, _new_vm(bench, "live")
    vif = xenapi.VIF.create({"VM": vm, "network": xenapi.network.get_all()[0], "device": "0"})
    xenapi.VM.start(vm, False, False)
    form = bench.open("interface", Case(f"{route}&tab=devices", ("Edit interface",), ("", "")))
    bench.enter(form, {"network": "{internal}", "mac": "02:00:00:00:00:43"})
    form.get_by_role("button", name="Save").click()
    bench.page.get_by_role("button", name="Change", exact=True).click()

    form.wait_for(state="detached")
    record = xenapi.VIF.get_record(vif)
    assert (record["network"], record["MAC"]) == (bench.values["internal"], "02:00:00:00:00:43")
    assert record["currently_attached"]


def test_cancel_stops_a_batch_of_new_vms(bench: Bench) -> None:
    page, requests = bench.page, list[Any]()

    def hold_second(route: Any) -> None:
        if route.request.post_data_json["method"] == "Async.VM.install":
            requests.append(route)
            if len(requests) == 2:
                return
        route.continue_()

    form = bench.open("new-vm")
    bench.enter(form, {"name": "batch", "count": "12"})
    form.get_by_label("Start after creation").uncheck()
    page.route("**/jsonrpc", hold_second)
    try:
        form.get_by_role("button", name="Create").click()
        until(lambda: page.title() and len(requests) == 2, what="the second VM is requested")
        form.get_by_role("button", name="Cancel").click()
        requests[1].continue_()
        page.get_by_text("Cancelled after creating batch-1").wait_for()
    finally:
        page.unroute("**/jsonrpc")

    assert len(requests) == 2
    assert not bench.xenapi.VM.get_by_name_label("batch-3")


def test_a_hosts_memory_is_the_leaders_figure(bench: Bench) -> None:
    page, xenapi = bench.page, bench.xenapi
    hosts = xenapi.host.get_all_records()
    assert xenapi.pool.get_free_memory() == {x: xenapi.host.compute_free_memory(x) for x in hosts}

    def reserve_all(route: Any) -> None:
        call = route.request.post_data_json
        if call["method"] == "pool.get_free_memory":
            route.fulfill(json={"id": call["id"], "result": dict.fromkeys(hosts, 0)})
        else:
            route.continue_()

    page.route("**/jsonrpc", reserve_all)
    try:
        page.goto(f"{page.url.partition('#')[0]}#view=hosts")
        page.get_by_text(re.compile(r"^(\d+\sGiB) of \1$")).first.wait_for()
    finally:
        page.unroute("**/jsonrpc")
