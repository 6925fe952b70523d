"""Adding VLANs and bonds on all hosts in the web UI, and retrying on a host that failed."""

from typing import Any

from tests.support.browser import needs_browser, open_form, table_row
from tests.support.pool import until

pytestmark = needs_browser


def test_a_network_for_a_vlan_is_added_on_all_hosts(page: Any, xenapi: Any) -> None:
    page.get_by_role("link", name="Networks").click()
    form = open_form(page, "Add network")
    form.get_by_label("Name").fill("office")
    form.get_by_label("VLAN ID").fill("5")
    form.get_by_role("button", name="Add").click()

    office = table_row(page, "Network office")
    office.get_by_text("On all hosts").wait_for()
    office.get_by_role("button", name="Delete network office").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    office.wait_for(state="detached")
    assert xenapi.network.get_by_name_label("office") == []


def test_a_call_whose_response_is_lost_runs_once_and_its_result_is_shown(
    page: Any, xenapi: Any
) -> None:
    lost: list[str] = []

    def lose_first_answer(route: Any) -> None:
        asked = str(route.request.post_data_json["method"])
        if asked.endswith("network.create") and not lost:
            lost.append(asked)
            route.fetch()
            route.fulfill(body="")
        else:
            route.continue_()

    page.route("**/jsonrpc", lose_first_answer)
    page.get_by_role("link", name="Networks", exact=True).click()
    form = open_form(page, "Add network")
    form.get_by_label("Name").fill("between guests")
    form.get_by_label("Type").select_option("host")
    form.get_by_label("MTU").fill("9000")
    form.get_by_role("button", name="Add").click()

    # The dialog closes once the web UI knows that the network was created.
    form.wait_for(state="detached")
    assert lost
    (network,) = xenapi.network.get_by_name_label("between guests")
    assert xenapi.network.get_MTU(network) == "9000"
    xenapi.network.destroy(network)


def test_a_host_that_cannot_connect_a_network_says_why_and_tries_again(
    page: Any, xenapi: Any
) -> None:
    office = xenapi.network.create({"name_label": "wide office", "MTU": "60000"})
    trunk = next(pif for pif in xenapi.PIF.get_all() if xenapi.PIF.get_physical(pif))
    xenapi.pool.create_VLAN_from_PIF(trunk, office, "7")
    page.get_by_role("link", name="Alerts", exact=True).click()
    page.get_by_role("link", name="View networks").first.click()
    network = table_row(page, "Network wide office")
    network.get_by_text("Explain").click()
    explanation = page.get_by_role("dialog")
    explanation.get_by_text("host2 is not connected to wide office").click()
    explanation.get_by_text("does not support an MTU of 60000").first.wait_for()
    explanation.get_by_role("button", name="Close").click()

    network.get_by_role("button", name="Retry on host2").click()

    page.get_by_text(
        "Connect host2 to wide office failed: The host cannot connect the network"
    ).wait_for()
    page.get_by_role("button", name="Delete network wide office").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    network.wait_for(state="detached")


def test_a_bond_is_added_on_all_hosts_and_leaves_nothing_when_it_is_deleted(
    page: Any, xenapi: Any
) -> None:
    before = len(xenapi.PIF.get_all())
    page.get_by_role("link", name="Networks", exact=True).click()
    form = open_form(page, "Add network")
    form.get_by_label("Name").fill("bonded")
    form.get_by_label("Type").select_option("bond")
    form.get_by_label("Unused interfaces").fill("eth8, eth9")
    form.get_by_role("button", name="Add").click()

    bonded = table_row(page, "Network bonded")
    bonded.get_by_text("On all hosts").wait_for()
    assert len(xenapi.Bond.get_all()) == len(xenapi.host.get_all())
    bonded.get_by_role("button", name="Delete network bonded").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    until(lambda: len(xenapi.PIF.get_all()) == before, what="the number of PIFs is as before")
    assert xenapi.Bond.get_all() == []
