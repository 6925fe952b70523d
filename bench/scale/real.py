"""Measures the realistic pool on real masters: an idle leader, and a leader under heavy reads."""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from bench.results import BenchmarkResult, median
from bench.scale.clients import Clients, probing_stalls
from bench.scale.cluster import (
    RealisticCluster,
    cpu_percent,
    memory_bytes,
    process_cpu_s,
    running_realistic_pool,
)
from bench.scale.pools import Size
from pool_master.core.log.codec import events_of
from pool_master.core.log.events import MasterElected
from pool_master.core.log.hash_chain import unseal
from pool_master.shell.election.leadership import TAKEOVER_TIMEOUT_S
from pool_master.shell.log.follower import READ_BATCH_RECORDS
from pool_master.shell.log.stream import JetStreamLog
from shared.messaging.topics import Topics
from tests.support.cluster import PASSWORD, POOL, USER
from tests.support.realistic_pool import vm_name

GIB: Final = 1 << 30
STEP_S_GOAL: Final = TAKEOVER_TIMEOUT_S / 10
IDLE_PERCENT_GOAL: Final = 25.0
IDLE_GIB_GOAL: Final = 2.0
UI_S_GOAL: Final = 10.0
UI_TIMEOUT_S: Final = 60.0
READERS: Final = 5
IDLE_SAMPLES: Final = 3


def measure_leader(data: Path, size: Size, duration_s: float) -> list[BenchmarkResult]:
    """Measure one master while it is idle, and then while clients make the largest requests.

    A master verifies the log after its start, so only the last of IDLE_SAMPLES counts. Each of them
    takes `duration_s`, as do the clients, which then finish their requests.
    """
    with running_realistic_pool(data, size, masters=1) as cluster:
        pid = cluster.leader_pid
        percents = [round(cpu_percent(pid, duration_s), 1) for _ in range(IDLE_SAMPLES)]
        print(f"{size}: the idle leader's CPU usage in percent: {percents}", flush=True)
        percent, idle_gib = percents[-1], memory_bytes(pid) / GIB
        clients = Clients(cluster)
        rounds = [clients.xen_orchestra, clients.first_event_from, clients.records_as_xml]
        rounds += [clients.prometheus, clients.long_polls, clients.operator]
        with probing_stalls(cluster) as stall_s, clients.running(rounds):
            time.sleep(duration_s)
        rows = [
            ("idle leader, CPU", percent, "% of a core", IDLE_PERCENT_GOAL),
            ("idle leader, memory", idle_gib, "GiB", IDLE_GIB_GOAL),
            ("longest step under the largest requests", stall_s.value, "CPU s", STEP_S_GOAL),
            ("peak memory of the leader", memory_bytes(pid, "VmHWM") / GIB, "GiB", None),
            *_client_rows(clients),
        ]
    return _results(f"{size}, one real master", rows)


def measure_masters(data: Path, size: Size, duration_s: float) -> list[BenchmarkResult]:
    """Measure three masters while READERS clients read everything and a browser uses the web UI.

    The pool gets half of `duration_s` to settle.
    """
    with running_realistic_pool(data, size, masters=3) as cluster:
        time.sleep(duration_s / 2)
        elections, missed_leases = _count_elections(cluster), cluster.missed_leases.value
        clients, pid = Clients(cluster), cluster.leader_pid
        cluster.missed_leases.value, cluster.lease_left_s_min.value = 0, math.inf
        began_s, began_cpu_s = time.monotonic(), process_cpu_s(pid)
        rounds = [*[clients.xen_orchestra] * READERS, clients.operator]
        with probing_stalls(cluster) as stall_s, clients.running(rounds):
            ui_rows = _use_web_ui(cluster.server, size)
            time.sleep(max(0.0, began_s + duration_s - time.monotonic()))
        percent = 100 * (process_cpu_s(pid) - began_cpu_s) / (time.monotonic() - began_s)
        rows = [
            ("elections at the start, besides the first", elections - 1, "", 0),
            ("missed leases at the start", missed_leases, "", 0),
            ("elections", _count_elections(cluster) - elections, "", 0),
            ("missed leases", cluster.missed_leases.value, "", 0),
            ("shortest remaining time of a lease", cluster.lease_left_s_min.value, "s", None),
            ("longest step", stall_s.value, "CPU s", STEP_S_GOAL),
            ("leader's CPU", percent, "% of a core", None),
            ("peak memory of the leader", memory_bytes(pid, "VmHWM") / GIB, "GiB", None),
            *_client_rows(clients),
            *ui_rows,
        ]
    return _results(f"{size}, three real masters", rows)


def _count_elections(cluster: RealisticCluster) -> int:
    """Return the number of elections since the cluster was started."""

    async def count() -> int:
        bus, position, found = await cluster.nats_of("master1"), cluster.generated_records, 0
        event_log = JetStreamLog(bus, Topics(POOL))
        try:
            while records := await event_log.read(after=position, limit=READ_BATCH_RECORDS):
                events = (x.event for stored in records for x in events_of(unseal(stored.data)))
                found += sum(isinstance(event, MasterElected) for event in events)
                position = records[-1].sequence
        finally:
            await bus.close()
        return found

    return asyncio.run(count())


def _use_web_ui(server: str, size: Size) -> list[tuple]:
    """Log in, find a VM, and pause it, in a browser. Return a row with the time of each step.

    A step that fails takes forever, and is the last one.
    """
    # The other measurements must work without Playwright.
    from playwright.sync_api import Error

    from tests.support.browser import new_context, running_browser

    rows = []
    with running_browser() as browser, closing(new_context(browser)) as context:
        context.set_default_timeout(1_000 * UI_TIMEOUT_S)
        page = context.new_page()
        for name, step in _web_ui_steps(page, server, vm_name(size.vms - 1)).items():
            began = time.monotonic()
            try:
                step()
            except Error as error:
                print(f"web UI, {name}: {error}\n{page.locator('body').inner_text()[:2_000]}")
                return [*rows, (f"web UI: {name}", math.inf, "s", UI_S_GOAL)]
            rows.append((f"web UI: {name}", time.monotonic() - began, "s", UI_S_GOAL))
            print(f"web UI: {name}: {rows[-1][1]:.1f} s", flush=True)
    return rows


def _web_ui_steps(page: Any, server: str, vm_name: str) -> dict[str, Callable[[], None]]:
    from tests.support.browser import open_view

    panel = page.get_by_role("complementary", name=vm_name)

    def log_in() -> None:
        page.goto(f"{server}/ui/")
        page.get_by_label("User").fill(USER)
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("button", name="Log in").click()
        page.locator(".tiles").first.wait_for()

    def list_vms() -> None:
        open_view(page, "VMs")
        page.locator(".vm-table tbody th a").first.wait_for()

    def open_vm() -> None:
        page.get_by_label("Search VMs and hosts").fill(vm_name)
        page.get_by_role("link", name=vm_name).first.click()
        panel.get_by_role("button", name="Shut down").wait_for()

    def pause_vm() -> None:
        panel.get_by_role("button", name="More").click()
        panel.get_by_role("button", name="Pause").click()
        page.get_by_role("dialog").get_by_role("button", name="Pause").click()
        panel.get_by_role("button", name="Unpause").wait_for()

    return {
        "log in and show the dashboard": log_in,
        "list the VMs": list_vms,
        "find and open a VM": open_vm,
        "pause it and show the result": pause_vm,
        "list the hosts": lambda: open_view(page, "Hosts"),
    }


def _client_rows(clients: Clients) -> list[tuple]:
    for error, count in clients.failures.most_common():
        print(f"{count} times {error}")
    return [
        ("failed requests", clients.failures.total(), "", 0),
        *(
            (f"{name}, median of {len(durations_s)}", median(durations_s), "s", None)
            for name, durations_s in clients.durations_s.items()
        ),
    ]


def _results(title: str, rows: list[tuple]) -> list[BenchmarkResult]:
    return [
        BenchmarkResult(name=f"{title}: {name}", value=value, unit=unit, goal=goal)
        for name, value, unit, goal in rows
    ]
