"""Measures the load time and responsiveness of the web UI in the realistic pool.

Run it with `python -m bench.ui.speed`; it requires Chromium. The UI counts as usable once it has
shown the VM list and the result of a search. Responsiveness is the CPU time of the browser's
longest tasks, which does not depend on other load on the machine.

With `--against COMMIT`, the benchmark instead compares the load time with that of the web UI of
another commit. It loads the two versions alternately from the same pool.
"""

import argparse
import itertools
import json
import statistics
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

from bench.scale.cluster import RealisticCluster, running_realistic_pool
from bench.scale.pools import Size, add_size_option
from pool_master.shell.server.web_ui import UI_DIRECTORY
from tests.support.browser import new_context, running_browser
from tests.support.pool import polling_in_background
from tests.support.realistic_pool import vm_name

ROUNDS = 5
COMPARISON_ROUNDS = 11
CHANGES_PER_S = 20
SETTLE_DELAY_MS = 10_000
SEARCH = "Search VMs and hosts"
LONG_TASK_MS = 50
# Records when the first VM or the dashboard is shown, and when a search has found a VM. Each time
# is taken in the following frame.
TIMING_SCRIPT = """(session, name, onUsable = () => {}) => {
    sessionStorage.setItem("vmpool.session", session);
    window.seen = {};
    const vms = () => document.querySelectorAll("a.vm, .vm-table tbody th a");
    const when = (is, then) =>
        requestAnimationFrame(() => (is() ? setTimeout(then) : when(is, then)));
    when(() => vms().length > 0 || document.querySelector(".tiles"), () => {
        seen.shown = performance.now();
        const search = document.querySelector("input[type=search]");
        search.value = name;
        search.dispatchEvent(new Event("input", { bubbles: true }));
        when(() => vms().length === 1, () => onUsable((seen.usable = performance.now())));
    });
}"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", metavar="COMMIT", help="compare with this commit's web UI")
    add_size_option(parser)
    arguments = parser.parse_args()
    if arguments.against:
        compare(arguments.against, arguments.size)
        return
    with (
        TemporaryDirectory() as directory,
        running_realistic_pool(Path(directory), arguments.size, masters=1) as pool,
    ):
        session = pool.log_in()
        with running_browser() as browser:
            for view in ("", "hosts", "vms"):
                seen = [measure_load(browser, pool, session, view) for _ in range(ROUNDS)]
                for milestone in ("shown", "usable"):
                    median = statistics.median(each[milestone] for each in seen)
                    print(f"{view or 'dashboard':9} {milestone:8} {median:6.0f} ms", flush=True)
            seen_after = [measure_devices_tab(browser, pool, session) for _ in range(ROUNDS)]
            print(f"{'a VM':9} {'devices':8} {statistics.median(seen_after):6.0f} ms", flush=True)
            measure_responsiveness(browser, pool, session)


def compare(commit: str, size: Size) -> None:
    """Print the median load times of this web UI and that of `commit`."""
    archive = subprocess.check_output(
        ["git", "archive", "--format=zip", f"{commit}:pool_master/ui"]
    )
    with (
        TemporaryDirectory() as directory,
        running_realistic_pool(Path(directory), size, masters=1) as pool,
    ):
        baseline = Path(directory) / "baseline"
        with ZipFile(BytesIO(archive)) as files:
            files.extractall(baseline)
        script = f"({TIMING_SCRIPT})({json.dumps(pool.log_in())}, '{vm_name(size.vms - 1)}', alert)"
        with running_browser() as browser:
            for view in ("", "vms"):
                url = f"{pool.server}/ui/#view={view}"
                rounds = [
                    [measure_version(browser, url, script, ui) for ui in (baseline, UI_DIRECTORY)]
                    for _ in range(COMPARISON_ROUNDS)
                ]
                for kind in ("elapsed", "CPU"):
                    old, new = (statistics.median(x[side][kind] for x in rounds) for side in (0, 1))
                    times = f"{old:6.0f} ms, now {new:6.0f} ms: {new / old:.2f} times"
                    print(f"{view or 'start':5} {kind:7} {times}", flush=True)


def measure_version(browser: Any, url: str, script: str, ui: Path) -> dict[str, float]:
    """Load the web UI from the directory `ui`, and return the milliseconds until it is usable.

    The keys of the result are "elapsed" and "CPU", which is the time of the browser's renderer and
    GPU processes. `script` must open an alert when the UI is usable. The alert stops the page, so
    that later work is not counted.
    """
    devtools, context = browser.new_browser_cdp_session(), new_context(browser)

    def cpu_seconds() -> dict[int, float]:
        processes = devtools.send("SystemInfo.getProcessInfo")["processInfo"]
        return {x["id"]: x["cpuTime"] for x in processes if x["type"] in {"renderer", "GPU"}}

    def serve(route: Any) -> None:
        route.fulfill(path=ui / (route.request.url.rpartition("/")[2] or "index.html"))

    context.add_init_script(script)
    context.route("**/ui/**", serve)
    page = context.new_page()
    page.on("dialog", lambda _: None)  # without a listener, Playwright dismisses the alert
    before = cpu_seconds()
    with page.expect_event("dialog") as alert:
        page.goto(url, wait_until="commit")
    cpu_s = sum(seconds - before.get(pid, 0) for pid, seconds in cpu_seconds().items())
    times = {"elapsed": float(alert.value.message), "CPU": 1_000 * cpu_s}
    context.close()
    devtools.detach()
    return times


@contextmanager
def open_view(browser: Any, pool: RealisticCluster, session: str, view: str) -> Iterator[Any]:
    """Open a view in a fresh browser context, and yield the page once it is usable."""
    context = new_context(browser)
    context.add_init_script(
        f"({TIMING_SCRIPT})({json.dumps(session)}, '{vm_name(pool.size.vms - 1)}')"
    )
    page = context.new_page()
    page.goto(f"{pool.server}/ui/#view={view}")
    page.wait_for_function("() => seen.usable")
    yield page
    context.close()


def measure_load(browser: Any, pool: RealisticCluster, session: str, view: str) -> dict[str, float]:
    """Load a view, and return the milliseconds until it is "shown" and "usable".

    These two words are the keys of the result. `session` is the reference of an API session.
    """
    with open_view(browser, pool, session, view) as page:
        seen: dict[str, float] = page.evaluate("() => seen")
        return seen


def measure_devices_tab(browser: Any, pool: RealisticCluster, session: str) -> float:
    """Return the milliseconds from navigation until the last VM's devices are shown."""
    with pool.session() as xenapi:
        (vm,) = xenapi.VM.get_by_name_label(vm_name(pool.size.vms - 1))
        uuid = xenapi.VM.get_uuid(vm)
    context = new_context(browser)
    context.add_init_script(f'sessionStorage.setItem("vmpool.session", "{session}")')
    page = context.new_page()
    page.goto(f"{pool.server}/ui/#vm={uuid}&tab=devices")
    page.wait_for_function("() => document.querySelector('aside .devices li')")
    seen: float = page.evaluate("() => performance.now()")
    context.close()
    return seen


def measure_responsiveness(browser: Any, pool: RealisticCluster, session: str) -> None:
    """Interact with the VM list while VMs change, and print each step's longest task."""
    with pool.session() as xenapi, open_view(browser, pool, session, "vms") as page:
        changes = itertools.count()

        def change() -> None:
            number = next(changes)
            (vm,) = xenapi.VM.get_by_name_label(vm_name(number % pool.size.vms))
            xenapi.VM.set_name_description(vm, f"change {number}")

        page.get_by_label(SEARCH).fill("")
        page.wait_for_timeout(SETTLE_DELAY_MS)
        steps: dict[str, Callable[[], object]] = {
            "scroll": lambda: scroll(page),
            "search": lambda: page.get_by_label(SEARCH).press_sequentially("vm00"),
            "clear the search": lambda: page.get_by_label(SEARCH).fill(""),
            "sort": lambda: page.get_by_role("button", name="Memory", exact=True).click(),
            "select": lambda: page.get_by_label("Select all listed VMs").check(),
            "open a VM": page.locator("tbody th a").first.click,
        }
        with polling_in_background(change, pause_s=1 / CHANGES_PER_S):
            for name, step in steps.items():
                browser.start_tracing(page=page, categories=["toplevel", "__metadata"])
                step()
                page.wait_for_timeout(1_000)
                longest, *others = task_durations_ms(
                    json.loads(browser.stop_tracing())["traceEvents"]
                )
                too_long = sum(each > LONG_TASK_MS for each in (longest, *others))
                print(
                    f"{name:17} longest task {longest:4.0f} ms, {too_long} over {LONG_TASK_MS} ms",
                    flush=True,
                )


def task_durations_ms(events: list[dict[str, Any]]) -> list[float]:
    """Return the CPU time of each renderer task in a Chromium trace, longest first."""
    names = [event for event in events if event["name"] == "thread_name"]
    pages = {(x["pid"], x["tid"]) for x in names if x["args"]["name"] == "CrRendererMain"}
    tasks = [x for x in events if x["name"].endswith("RunTask") and (x["pid"], x["tid"]) in pages]
    return sorted((task.get("tdur", 0) / 1_000 for task in tasks), reverse=True)


def scroll(page: Any) -> None:
    page.get_by_role("region", name="VMs", exact=True).hover()
    for _ in range(50):
        page.mouse.wheel(0, 800)


if __name__ == "__main__":
    main()
