"""The daily forecast and the report of a failover, with real processes."""

import signal
from collections.abc import Iterator
from typing import Any

import pytest

from shared.xenapi.refs import NULL
from tests.support.browser import logged_in, needs_browser, region
from tests.support.cli import create_vm, json_output, vmpool
from tests.support.pool import LONG_TIMEOUTS, RunningPool, running_pool, until

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def ha_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool with the default timing, a protected VM on host2, and a forecast."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(LONG_TIMEOUTS, "VMPOOL_MASTER_HEARTBEAT_S")
        with running_pool(tmp_path_factory.mktemp("forecast"), hosts=3) as pool:
            patch.undo()
            create_vm(pool, "web")
            vmpool(pool, "vm", "start", "web", "--on", "host2")
            vmpool(pool, "vm", "protect", "web")
            vmpool(pool, "ha", "enable", "--timeout", "10", "--tolerate", "1")
            assert refresh(pool)["status"] == "ok"
            yield pool


def refresh(pool: RunningPool) -> Any:
    return json_output(pool, "ha", "daily-forecast", "--refresh")


def alerts(pool: RunningPool) -> list[str]:
    with pool.session() as xenapi:
        names = [alert["name"] for alert in xenapi.message.get_all_records().values()]
    return sorted(name for name in names if name.startswith("HA_FORECAST"))


def test_a_harmful_change_raises_one_alert_and_its_repair_another(ha_pool: RunningPool) -> None:
    assert alerts(ha_pool) == []
    vmpool(ha_pool, "vm", "set", "web", "rto-s=5")
    for _ in range(2):
        assert refresh(ha_pool)["vms"][0]["risk"] == "misses-objective"
        assert alerts(ha_pool) == ["HA_FORECAST_AT_RISK"]
    vmpool(ha_pool, "vm", "set", "web", "rto-s=600")
    assert refresh(ha_pool)["status"] == "ok"
    assert alerts(ha_pool) == ["HA_FORECAST_AT_RISK", "HA_FORECAST_OK"]


@needs_browser
def test_the_failure_simulation_shows_the_predicted_downtime(
    browser: Any, ha_pool: RunningPool
) -> None:
    (web,) = json_output(ha_pool, "ha", "daily-forecast")["vms"]
    with logged_in(browser, ha_pool.server, ha_pool.user, ha_pool.password) as page:
        region(page, "Host host2").get_by_role("link", name="host2", exact=True).click()
        page.get_by_role("button", name="More").click()
        page.get_by_role("button", name="Preview failover").click()
        times = region(page, "Predicted downtime")
        times.get_by_text(f"{web['downtime_s']} s").wait_for()
        times.get_by_text("Daily forecast of").wait_for()
        times.get_by_text("Assumptions", exact=True).click()
        times.get_by_text("No operator acts").wait_for()


def test_the_report_of_a_real_failover_agrees_with_the_forecast(ha_pool: RunningPool) -> None:
    # A killed agent would be restarted before the HA timeout.
    ha_pool.kill("host2", signal.SIGSTOP)
    try:
        with ha_pool.session() as xenapi:
            (web,), (host,) = (
                xenapi.VM.get_by_name_label("web"),
                xenapi.host.get_by_name_label("host2"),
            )
            until(
                lambda: xenapi.VM.get_resident_on(web) not in {host, NULL},
                what="web runs on another host",
                timeout_s=120,
            )
    finally:
        ha_pool.kill("host2", signal.SIGCONT)
    until(
        lambda: json_output(ha_pool, "ha", "report", "--list"), what="the replica has the failure"
    )
    restart_s = until(
        lambda: json_output(ha_pool, "ha", "report")["vms"][0]["restart_s"],
        what="the log replica has the restart",
    )
    predicted_s = json_output(ha_pool, "ha", "report")["vms"][0]["forecast"]["restart_s"]
    assert restart_s == pytest.approx(predicted_s, abs=10)
