"""The HA timeout and the status of an unresponsive host, in the CLI and the web UI."""

import re
import signal
from collections.abc import Iterator
from typing import Any, Final

import pytest

from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT, TIMEOUT_S_MAX, TIMEOUT_S_MIN
from tests.support.browser import logged_in, needs_browser, open_view, region
from tests.support.cli import create_vm, json_output, vmpool, xe_on
from tests.support.pool import LONG_TIMEOUTS, RunningPool, running_pool, until
from tests.support.vms import halted_vm

COUNTDOWN: Final = re.compile(r"unresponsive, failover in (\d+) s")


@pytest.fixture(scope="module")
def own_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool with the default heartbeat, so that a stopped agent is noticed quickly."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(LONG_TIMEOUTS, "VMPOOL_MASTER_HEARTBEAT_S")
        with running_pool(tmp_path_factory.mktemp("ha"), hosts=2) as pool:
            patch.undo()
            yield pool


@pytest.fixture
def ha_pool(own_pool: RunningPool) -> Iterator[RunningPool]:
    """A pool in which the test may enable high availability."""
    yield own_pool
    json_output(own_pool, "ha", "disable")


def timeout_in(pool: RunningPool) -> int | None:
    timeout_s: int | None = json_output(pool, "ha", "plan")["timeout_s"]
    return timeout_s


def test_the_cli_sets_the_timeout_and_changes_only_the_given_settings(ha_pool: RunningPool) -> None:
    def enable(*options: str) -> tuple[str, int]:
        record = json_output(ha_pool, "ha", "enable", *options)
        return record["ha_configuration"]["timeout"], int(record["ha_host_failures_to_tolerate"])

    vmpool(ha_pool, "ha", "enable", "--timeout", str(TIMEOUT_S_MIN - 1), code=2)
    assert enable("--timeout", "120", "--tolerate", "1") == ("120", 1)
    assert enable("--timeout", "90") == ("90", 1)
    assert enable("--tolerate", "0") == ("90", 0)
    assert "timeout 90 s" in vmpool(ha_pool, "status").stdout
    assert "The timeout is 90 s." in vmpool(ha_pool, "ha", "plan").stdout


def test_the_cli_shows_pending_restarts(ha_pool: RunningPool) -> None:
    with ha_pool.session() as xenapi:
        vm = halted_vm(xenapi, "waiting", ha_restart_priority="restart")
        xenapi.pool.ha_prevent_restarts_for("600")
        xenapi.pool.enable_ha([], {})
        xenapi.VM.set_ha_always_run(vm, True)
        until(xenapi.pool.ha_get_pending_restarts, what="the restart is scheduled")
        for command in (("status",), ("ha", "plan"), ("vm", "show", "waiting")):
            assert "it stopped unexpectedly" in vmpool(ha_pool, *command).stdout
        xenapi.VM.destroy(vm)
        xenapi.pool.ha_prevent_restarts_for("0")


def test_xe_sets_the_timeout(ha_pool: RunningPool) -> None:
    with xe_on(ha_pool) as xe:
        xe("pool-ha-enable ha-config:timeout=45")
    assert timeout_in(ha_pool) == 45


def test_the_timeout_survives_a_rolling_update_by_xen_orchestra(ha_pool: RunningPool) -> None:
    """Xen Orchestra sends numbers as strings, and enables HA again with the configuration that it had."""
    with ha_pool.session() as xenapi:
        xenapi.pool.enable_ha([], {"timeout": "180"})
        configuration = xenapi.pool.get_ha_configuration(xenapi.pool.get_all()[0])
        xenapi.pool.disable_ha()
        xenapi.pool.enable_ha([], configuration)
    assert timeout_in(ha_pool) == 180


@needs_browser
def test_the_web_ui_sets_and_changes_the_timeout(browser: Any, ha_pool: RunningPool) -> None:
    with logged_in(browser, ha_pool.server, ha_pool.user, ha_pool.password) as page:
        open_view(page, "Pool")
        card = region(page, "High availability")
        field = card.get_by_label("Timeout (seconds)")
        steps = (("Enable", TIMEOUT_S_DEFAULT, 120, "Enable"), ("Configure", 120, 90, "Save"))
        for opener, before, seconds, button in steps:
            card.get_by_role("button", name=opener).click()
            limits = [int(field.get_attribute(name)) for name in ("min", "value", "max")]
            assert limits == [TIMEOUT_S_MIN, before, TIMEOUT_S_MAX]
            field.fill(str(seconds))
            card.get_by_role("dialog").get_by_role("button", name=button).click()
            card.get_by_text(f"{seconds} s", exact=True).wait_for()
            assert timeout_in(ha_pool) == seconds


@needs_browser
def test_all_clients_count_down_to_the_failover(browser: Any, ha_pool: RunningPool) -> None:
    pool = ha_pool
    create_vm(pool, "web")
    json_output(pool, "vm", "start", "web", "--on", "host2")
    json_output(pool, "vm", "protect", "web")
    json_output(pool, "ha", "enable", "--timeout", str(TIMEOUT_S_MAX), "--tolerate", "0")

    def seconds_in(text: str) -> int:
        found = COUNTDOWN.search(text)
        assert found, text
        return int(found[1])

    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        page.clock.set_system_time("2001-01-01T00:00:00Z")
        badge = region(page, "Host host2").get_by_text(COUNTDOWN)
        pool.kill("host2", signal.SIGSTOP)
        try:
            first = seconds_in(badge.inner_text())
            assert TIMEOUT_S_MAX / 2 < first < TIMEOUT_S_MAX * 1.2
            for words in (("status",), ("host", "list"), ("why", "host2"), ("why", "web")):
                assert seconds_in(vmpool(pool, *words).stdout) <= first
            until(
                lambda: seconds_in(badge.inner_text()) < first,
                what="the web UI shows the countdown",
            )
            assert "Running? host unresponsive" in vmpool(pool, "vm", "list").stdout
            page.get_by_role("img", name="Running? host unresponsive").wait_for()
            assert "host2 is unresponsive" in vmpool(pool, "ha", "enable", "--tolerate", "0").stdout
            page.get_by_role("link", name="host2").click()
            page.get_by_role("heading", name="host2").first.wait_for()
        finally:
            pool.kill("host2", signal.SIGCONT)
        badge.wait_for(state="detached")
