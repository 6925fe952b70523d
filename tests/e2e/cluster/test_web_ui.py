"""The web UI stays open when the leader dies, and reconnects to the next leader."""

import os
import shutil
from typing import Any, Final

import pytest
from playwright.sync_api import Page

from tests.e2e.cluster.checks import running_vm
from tests.support.browser import (
    CONNECTION_ERRORS,
    logged_in,
    needs_browser,
    open_form,
    running_browser,
)
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.pool import until

pytestmark = [pytest.mark.nats, needs_browser]

FILE: Final = {
    "name": "tiny.iso",
    "mimeType": "application/octet-stream",
    "buffer": os.urandom(1 << 20),
}
# The upload rate, in bytes per second. It is so low that the leader dies during the upload, however
# slow the machine is.
TRICKLE: Final = 10_000


def test_the_web_ui_continues_with_the_next_leader_and_shows_every_action_once(
    cluster: RunningCluster,
) -> None:
    vm, _ = running_vm(cluster, "watched")
    first = cluster.wait_for_leader()
    server = f"https://{cluster.addresses[first]}"
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        page.get_by_role("link", name="watched").click()
        panel = page.get_by_role("complementary", name="watched")
        panel.get_by_role("link", name="History").click()
        page.get_by_role("searchbox").fill("watch")

        wait_for_master_list(page)
        cluster.parts[first].kill()

        cluster.call_with_retry(lambda xenapi: xenapi.VM.pause(vm))
        panel.get_by_text("Paused watched").wait_for()
        panel.get_by_role("button", name="Unpause").click()
        panel.get_by_text("Unpaused watched").wait_for()
        assert page.get_by_role("searchbox").input_value() == "watch"
        assert page.url.startswith(server)
        shown = panel.locator(".event-list > li").all_inner_texts()
    assert [sum(text in row for row in shown) for text in ("Paused", "Unpaused")] == [1, 1]


def wait_for_master_list(page: Page) -> None:
    """Wait until the web UI has the addresses of all masters, which it requests after the login."""
    count = "JSON.parse(sessionStorage.getItem('vmpool.masters')).length"
    until(lambda: page.evaluate(count) > 1, what="the web UI knows the masters")


def test_a_browser_that_trusts_no_other_master_gets_links_to_them(cluster: RunningCluster) -> None:
    """Browsers refuse requests to a master until the user accepts its self-signed certificate."""
    first = cluster.wait_for_leader()
    server = f"https://{cluster.addresses[first]}"
    others = [address for name, address in cluster.addresses.items() if name != first]
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        for address in others:
            page.route(f"https://{address}/**", lambda route: route.abort())

        wait_for_master_list(page)
        cluster.parts[first].kill()

        for address in others:
            page.get_by_role("banner").get_by_role("link", name=address).wait_for()


def test_a_reload_after_a_change_of_the_leader_asks_for_no_password(
    cluster: RunningCluster,
) -> None:
    """The web UI is reloaded from a master that is now a standby and does not know the session."""
    first = cluster.wait_for_leader()
    server = f"https://{cluster.addresses[first]}"
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        wait_for_master_list(page)
        cluster.parts[first].kill()
        until(
            lambda: page.evaluate("sessionStorage.getItem('vmpool.server') !== location.origin"),
            what="the web UI has found the next leader",
        )
        page.get_by_role("banner").wait_for()
        cluster.parts[first].start()
        until(lambda: first in cluster.standbys(), what="the web UI is served again")

        page.reload()

        page.get_by_role("banner").wait_for()
        assert not page.get_by_label("User").count()


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
def test_a_file_arrives_although_the_leader_that_relays_it_dies(cluster: RunningCluster) -> None:
    first = cluster.wait_for_leader()
    place = {"location": str(cluster.data / "uploads")}
    with cluster.session() as xenapi:
        host = xenapi.host.get_all()[0]
        sr = xenapi.SR.create(host, place, "0", "uploads", "", "file", "user", False, {})
        its_host = xenapi.host.get_name_label(host)

    def disks(xenapi: Any) -> list[dict[str, Any]]:
        found = xenapi.VDI.get_all_records().values()
        return [vdi for vdi in found if vdi["SR"] == sr]

    def is_half_there(xenapi: Any) -> bool:
        return any(vdi["current_operations"] for vdi in disks(xenapi))

    def is_there(xenapi: Any) -> bool:
        return [vdi["missing"] for vdi in disks(xenapi)] == [False]

    server = f"https://{cluster.addresses[first]}"
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        network = page.context.new_cdp_session(page)
        speeds = {"offline": False, "latency": 0, "downloadThroughput": -1}
        network.send("Network.enable")
        throttle = "Network.emulateNetworkConditions"
        page.get_by_role("link", name="Storage", exact=True).click()
        form = open_form(page, "Import files")
        form.get_by_label("Destination").select_option(f"uploads · {its_host}")
        form.locator("input[type=file]").set_input_files(FILE)
        network.send(throttle, {**speeds, "uploadThroughput": TRICKLE})
        form.get_by_role("button", name="Import").click()
        until(lambda: cluster.call_with_retry(is_half_there), what="the import has begun")

        cluster.parts[first].kill()
        network.send(throttle, {**speeds, "uploadThroughput": -1})

        until(
            lambda: cluster.call_with_retry(is_there), what="the complete file exists exactly once"
        )
