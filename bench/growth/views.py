"""Opens each address of `bench.ui.views` in a web UI that has loaded the pool."""

from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

from bench.growth.cases import Scope
from bench.growth.meter import Cost, LeaderMeter
from bench.scale.cluster import RealisticCluster
from bench.ui.speed import open_view
from bench.ui.views import VIEWS
from tests.support.browser import running_browser
from tests.support.realistic_pool import vm_name

LOAD_DELAY_MS: Final = 8_000
RENDER_DELAY_MS: Final = 700
# The view between two measurements, which shows no VMs.
NEUTRAL: Final = "view=validation"
# A console needs a real guest.
ADDRESSES: Final = tuple(
    dict.fromkeys(
        urlencode({"view": "users", **x} if {"vm", "host"} & x.keys() else x) or "view="
        for x, _ in VIEWS.values()
        if x.get("tab") != "console" and "HALTED" not in x.values()
    )
)


def scope_of(address: str) -> Scope:
    """Return whether an address shows one VM, or objects whose number grows with the pool."""
    return Scope.ONE if "vm=VM" in address and "view=vms" not in address else Scope.POOL


def measure_views(pool: RealisticCluster, addresses: list[str]) -> dict[str, Cost]:
    """Return the cost of opening each address. The client's time is that of the page's scripts."""
    with pool.session() as xenapi:
        objects = {
            "=VM": xenapi.VM.get_uuid(*xenapi.VM.get_by_name_label(vm_name(10))),
            "=HOST": xenapi.host.get_uuid(*xenapi.host.get_by_name_label("host1")),
            "=SR": xenapi.SR.get_uuid(*xenapi.SR.get_by_name_label("sr0")),
        }
    costs = {}
    with running_browser() as browser, open_view(browser, pool, pool.log_in(), "vms") as page:
        devtools = page.context.new_cdp_session(page)
        devtools.send("Performance.enable", {"timeDomain": "threadTicks"})
        page.wait_for_timeout(LOAD_DELAY_MS)
        meter = LeaderMeter(pool.leader_pid)
        for address in addresses:
            filled = address
            for placeholder, uuid in objects.items():
                filled = filled.replace(placeholder, f"={uuid}")
            _open(page, devtools, NEUTRAL if address != NEUTRAL else "view=users")
            costs[address] = meter.measure(partial(_open, page, devtools, filled))
    return costs


def _open(page: Any, devtools: Any, address: str) -> Cost:
    def task_seconds() -> float:
        metrics = devtools.send("Performance.getMetrics")["metrics"]
        return float(next(x["value"] for x in metrics if x["name"] == "TaskDuration"))

    before_s = task_seconds()
    page.evaluate("x => { performance.clearResourceTimings(); location.hash = x }", address)
    page.wait_for_timeout(RENDER_DELAY_MS)
    sizes = page.evaluate("performance.getEntriesByType('resource').map((x) => x.decodedBodySize)")
    return Cost(task_seconds() - before_s, sum(sizes))
