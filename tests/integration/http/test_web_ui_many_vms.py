"""The web UI's requests and rendering, which determine its speed, for thousands of VMs."""

from collections.abc import Iterator
from typing import Any, Final

import pytest
from anyio.from_thread import start_blocking_portal

from pool_master.core.api.event_from import parse_subscription, sequence_of
from pool_master.core.api.tables import tables_of
from pool_master.core.log import events as ev
from pool_master.core.state.pool import Pool
from pool_master.shell.api.event_calls import event_batch
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.peers import Peer
from shared.xenapi.refs import VmRef, derive, derive_ref
from tests.support.browser import logged_in, needs_browser, running_browser
from tests.support.facts import a_pool, host_ref, vm_created, vm_started
from tests.support.http import LOOPBACK, FakeApi, serving
from tests.support.spec import given, request_for

pytestmark = needs_browser

HOSTS: Final = 100
VMS: Final = 3_000
# As it is before it is compressed. All that is known of a VM is some 4,000 bytes.
ANSWER_BYTES_PER_VM_MAX: Final = 300
OBJECTS_AT_A_TIME: Final = 500
SIZES: Final = """() => performance.getEntriesByType("resource")
    .filter(({ name }) => name.endsWith("/jsonrpc")).map(({ decodedBodySize }) => decodedBodySize)"""
TABLES: Final = "event.get_tables"


class PoolApi(FakeApi):
    """Answers what the page reads from a pool that never changes."""

    def __init__(self, pool: Pool) -> None:
        super().__init__()
        self.pool = pool

    async def call(self, call: Call, peer: Peer) -> Success | Failure:
        self.calls.append((call, peer))
        parameters: Any = call.parameters[1:]
        match call.method, parameters:
            case "event.get_tables", [fields, *refs]:
                request = request_for(TABLES, fields=fields, refs=tuple(*refs))
                return Success(tables_of(self.pool, request))
            case "event.from", [classes, token, *_]:
                subscription = parse_subscription(classes)
                return Success(event_batch(self.pool, subscription, sequence_of(token)))
            case "session.get_must_enrol_totp", _:
                return Success(False)
            case "pool.get_masters", _:
                return Success({})
            case _:
                return Success("OpaqueRef:session")


def many_vms() -> Iterator[ev.Event]:
    for number in range(VMS):
        name = f"vm{number}"
        vm = VmRef(derive_ref(name, "VM"))
        yield vm_created(vm, derive(name, "VM"), name_label=name)
        yield vm_started(vm, host_ref(number % HOSTS + 1))


@pytest.fixture(scope="module")
def api() -> PoolApi:
    """What the page asks."""
    return PoolApi(given(*a_pool(HOSTS), *many_vms()).pool)


@pytest.fixture(scope="module")
def page(api: PoolApi) -> Iterator[Any]:
    """The page, signed in: it shows the hosts, and has all that it wants to know."""
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(serving(api)) as server,
        running_browser() as browser,
        # This server provides no metrics.
        logged_in(
            browser, f"http://{LOOPBACK}:{server.port}", "root", "x", tolerated="404"
        ) as page,
    ):
        page.get_by_text(f"{VMS:,} of {VMS:,} VMs running").wait_for()
        yield page


@pytest.mark.usefixtures("page")
def test_one_call_gets_what_is_shown_first_and_others_the_rest_in_parts(api: PoolApi) -> None:
    asked: list[Any] = [call.parameters[1:] for call, _ in api.calls if call.method == TABLES]
    (fields,) = asked[0]
    assert {"pool", "host", "vm", "task", "message"} <= set(fields)
    # On a slow machine the web UI may start over with the same call.
    parts = [refs for _, refs in (each for each in asked if each != asked[0])]
    assert parts
    assert all(0 < len(refs) <= OBJECTS_AT_A_TIME for refs in parts)


def test_changes_are_polled_while_the_rest_is_loading(page: Any, api: PoolApi) -> None:
    def methods() -> list[str]:
        return [call.method for call, _ in api.calls if call.method in {TABLES, "event.from"}]

    while len(methods()) < 3:
        page.wait_for_timeout(10)
    assert methods()[:3] == [TABLES, TABLES, "event.from"]


def test_no_answer_is_large(page: Any) -> None:
    assert max(page.evaluate(SIZES)) < ANSWER_BYTES_PER_VM_MAX * VMS


def test_only_visible_vms_are_drawn(page: Any) -> None:
    page.locator("a.vm").first.wait_for()
    assert page.locator("a.vm").count() < VMS / 10
    page.get_by_role("link", name="VMs", exact=True).click()
    page.get_by_role("link", name="vm7", exact=True).wait_for()
    assert page.locator(".vm-table tr").count() < VMS / 30
