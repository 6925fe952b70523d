"""Hostile strings from the pool break no view of the web UI, and a broken item only itself."""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest
import XenAPI

from pool_master.core.api.alerts.message import BODY_CHARACTERS_MAX, NAME_CHARACTERS_MAX
from pool_master.core.schema.sizes import NAME_BYTES_MAX
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.transfers import attach, new_disk
from tests.fuzz.texts import HOSTILE
from tests.support.browser import logged_in, needs_browser, open_view, reload_with
from tests.support.pool import RunningPool, running_pool
from tests.support.vms import vm_record

pytestmark = needs_browser

LONG: Final = BODY_CHARACTERS_MAX
# An inherited key, and a text that is long, deep as a tag, and has many parts as an alert.
WORST: Final = ("__proto__", "`/" * (LONG // 2))
FOR_BROWSERS: Final = (
    *WORST,
    *(
        "constructor",
        "toString",
        "constructor.x",
        "<img src=x onerror=evil()>",
        "javascript:evil()",
    ),
    *("%", "([*\\", "$& {0}", '"]', "a\u202eevil", "null", "NaN", "-1", "", " "),
    *("x" * LONG, " " * LONG, "9" * LONG, "a\n" * (LONG // 2), "[" * LONG),
)
# The keys that the web UI reads from maps that accept any value.
CONFIG_KEYS: Final = ("disks", "folder", "alert-secrets", "site-accounts", "start-at", "needs")
TEXT_LENGTH_MAX: Final = 2_001
ELEMENTS_MAX: Final = 20_000
DEPTH_MAX: Final = 50
NEXT_FRAME: Final = "new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)))"
MEASURE: Final = """() => {
    const elements = [...document.querySelectorAll("body *")];
    const max = (values) => values.reduce((a, b) => Math.max(a, b), 0);
    const depthOf = (element) => (element ? 1 + depthOf(element.parentElement) : 0);
    const texts = elements.filter((x) => !x.matches("textarea")).flatMap((x) => [...x.childNodes]);
    return {
        failed: document.querySelectorAll(".render-error, [onerror], [href^=javascript]").length,
        elements: elements.length,
        depth: max(elements.map(depthOf)),
        length: max(texts.map((node) => node.data?.length ?? 0)),
        overflow: document.documentElement.scrollWidth - innerWidth,
        inherited: /native code|\\[object Object/.test(document.body.textContent),
    };
}"""


def attempt(call: Callable[..., Any], *parameters: Any) -> Any:
    """Make a call. The pool may refuse a text, which then cannot reach the web UI."""
    with suppress(XenAPI.Failure):
        return call(*parameters)
    return None


def create_objects(xenapi: Any, text: str) -> str:
    """Put a text into a new object of each class, and return the UUID of the VM."""
    name = text[: NAME_BYTES_MAX - 100]
    named = {"name_label": name, "name_description": text}
    vm = xenapi.VM.create(vm_record(name, name_description=text))
    uuid, disk = xenapi.VM.get_uuid(vm), new_disk(xenapi)
    xenapi.VDI.set_name_label(disk, name)
    attach(xenapi, vm, disk)
    xenapi.VM.snapshot(vm, name)
    network = xenapi.network.create(named)
    xenapi.VIF.create({"VM": vm, "network": network, "device": "0", "MAC": "", "MTU": "1500"})
    xenapi.VM.start(vm, False, False)
    attempt(xenapi.VM.add_tags, vm, text)
    attempt(xenapi.VM.add_to_blocked_operations, vm, "destroy", name)
    for key in (name, *CONFIG_KEYS):
        attempt(xenapi.VM.add_to_other_config, vm, key, name)
    for key in ("firmware", "order"):
        attempt(xenapi.VM.add_to_HVM_boot_params, vm, key, name)
    attempt(xenapi.VM.set_groups, vm, [xenapi.VM_group.create({**named, "placement": "normal"})])
    attempt(xenapi.VMSS.create, {**named, "type": "snapshot", "frequency": "daily"})
    attempt(xenapi.VM_backup.introduce, uuid, name, {"2026-01-01T00-00-00Z": "untested"}, "")
    attempt(xenapi.subject.create, {"subject_identifier": name, "other_config": {}})
    xenapi.VM.create(vm_record(name, is_a_template=True))
    xenapi.message.create(text[:NAME_CHARACTERS_MAX], 2, "VM", uuid, text, text)
    xenapi.task.create(name, name)
    failed = xenapi.task.create(name, name)
    attempt(xenapi.task.set_error_info, failed, [name, name])
    xenapi.task.set_status(failed, "failure")
    return str(uuid)


def rename_shared_objects(xenapi: Any, text: str) -> list[str]:
    """Put a text into the pool, a host and an SR, and return the URL fragments of their panels."""
    name = text[: NAME_BYTES_MAX - 100]
    (pool,), host = xenapi.pool.get_all(), xenapi.host.get_all()[0]
    sr = xenapi.pool.get_default_SR(pool)
    for kind, ref in ((xenapi.pool, pool), (xenapi.host, host), (xenapi.SR, sr)):
        attempt(kind.set_name_label, ref, name)
        for key in CONFIG_KEYS:
            attempt(kind.remove_from_other_config, ref, key)
            attempt(kind.add_to_other_config, ref, key, name)
    return [f"#host={xenapi.host.get_uuid(host)}", f"#sr={xenapi.SR.get_uuid(sr)}"]


def visit(page: Any, fragment: str) -> None:
    """Open a view or panel, and wait until it has requested and shown its data."""
    page.evaluate("fragment => { location.hash = fragment }", fragment)
    page.evaluate(NEXT_FRAME)
    page.locator("main > :not(.running-tasks)").first.wait_for(state="attached")
    if re.search(r"\b(vm|host|sr)=", fragment):
        page.locator("aside .tabs").wait_for()
    if re.search("view=activity|tab=history", fragment):
        page.locator("main tbody tr, aside section li").first.wait_for()


def links(page: Any, selector: str) -> list[str]:
    return [link.get_attribute("href") for link in page.locator(selector).all()]


def tour(page: Any, fragments: Sequence[str], tabs: str) -> None:
    """Check these views or panels, and all their tabs that match the selector `tabs`."""
    for fragment in fragments:
        visit(page, fragment)
        assert_intact(page)
        for tab in links(page, tabs)[1:]:
            visit(page, tab)
            assert_intact(page)


def assert_intact(page: Any) -> None:
    found = page.evaluate(MEASURE)
    assert not any(found[name] for name in ("failed", "inherited", "overflow")), (page.url, found)
    assert found["length"] <= TEXT_LENGTH_MAX, page.url
    assert found["elements"] <= ELEMENTS_MAX, page.url
    assert found["depth"] <= DEPTH_MAX, page.url


@pytest.mark.parametrize(
    "texts",
    [
        pytest.param(WORST, id="worst"),
        # XML-RPC cannot carry control characters.
        pytest.param(
            (*FOR_BROWSERS, *(re.sub("[\0\x1b]", "", text) for text in HOSTILE)),
            id="all",
            marks=pytest.mark.nightly,
        ),
    ],
)
def test_every_view_shows_hostile_strings(
    browser: Any, tmp_path: Path, texts: Sequence[str]
) -> None:
    with running_pool(tmp_path, hosts=1) as pool, pool.session() as xenapi:
        # Without a schedule, the web UI lists no backups.
        xenapi.pool.set_backup_schedule(xenapi.pool.get_all()[0], {"target": str(tmp_path / "b")})
        vms = [create_objects(xenapi, text) for text in texts]
        with logged_in(browser, pool.server, pool.user, pool.password) as page:
            # The lists show all texts together, but a panel shows only one.
            for text, vm in list(zip(texts, vms, strict=True))[-1 if texts == WORST else 0 :]:
                tour(page, [*rename_shared_objects(xenapi, text), f"#vm={vm}"], "aside .tabs a")
            views = links(page, "nav[aria-label=Views] a")
            assert len(views) > 10
            tour(page, views, "main .tabs a")
            page.keyboard.press("Control+k")
            page.get_by_label("Command", exact=True).fill("e")
            assert_intact(page)


def test_an_item_that_cannot_be_displayed_affects_only_itself(
    browser: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    make_vm("spared")
    task = xenapi.task.create("broken", "")
    with logged_in(browser, pool.server, pool.user, pool.password, tolerated="TypeError") as page:
        reload_with(page, "task", allowed_operations=None)
        page.locator(".running-tasks li.render-error").wait_for()
        page.get_by_role("link", name="spared").wait_for()

        open_view(page, "Tasks").get_by_text("cannot be displayed").wait_for()

        open_view(page, "VMs").get_by_role("link", name="spared").wait_for()
        xenapi.task.destroy(task)
        page.locator(".render-error").wait_for(state="detached")
