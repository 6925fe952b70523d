"""A hostile guest cannot fill the log, delay the reports of other guests, or cause an internal
error.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from typing import Any, Final, cast, get_args

import anyio
import pytest
from msgspec.structs import replace

from host_agent.core.guest_agent.responses import parse_agent_version
from host_agent.shell.reports.guest_watch import GuestWatch
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol import messages as msg
from shared.protocol.codec import encode
from shared.protocol.guest_limits import AGENT_REPORTS, REBOOT_REPORTS, sanitize
from tests.integration.agent.hostile_guests import DAY_S, HostileGuests
from tests.support import agents
from vmpool.simulator.world.virtual_time import virtual

# The reports that a guest can cause, with the most bytes per day. The other reports follow from
# commands, from the host's own state, or from a timer.
BYTES_PER_DAY_MAX: Final = {
    msg.GuestChanged: 400_000,
    msg.EfiVariablesChanged: 1_600_000,
}
NOT_CAUSED_BY_GUESTS: Final = {
    *(msg.CommandSucceeded, msg.CommandFailed, msg.CommandProgressed, msg.HostInventory),
    *(msg.GuestsThawed, msg.FreeMemoryChanged, msg.StorageStalled, msg.DirectoryUsage),
    *(msg.SpaceExhausted, msg.MachineStopping, msg.CleanupChanged),
}


@asynccontextmanager
async def watching(guests: HostileGuests) -> AsyncIterator[GuestWatch]:
    defects = InternalErrorHandler(fatal=(Exception,))
    watch = GuestWatch(cast("Any", guests), guests.report, defects, period_s=30.0)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch.run)
        yield watch
        tasks.cancel_scope.cancel()


def test_every_kind_of_report_is_limited_or_independent_of_guests() -> None:
    """DomainChanged has its own tests: reboots below, and restarts in test_guest_loops.py.

    RtcOffsetSeen is tested in test_agent_clocks.py.
    """
    known = {*BYTES_PER_DAY_MAX, msg.DomainChanged, msg.RtcOffsetSeen, *NOT_CAUSED_BY_GUESTS}
    assert set(get_args(msg.ReportBody)) == known


@virtual
async def test_a_guest_that_keeps_changing_reports_little_and_its_last_value_arrives() -> None:
    guests = HostileGuests({"vm": 0.0}, settles_at=anyio.current_time() + DAY_S)
    async with watching(guests) as watch:
        loads = []
        for _ in range(int(DAY_S / 30)):
            await anyio.sleep(30)
            loads.append(watch.guest_loads())
        assert 0 < sum(one != other for one, other in pairwise(loads)) < 100
        for kind, bytes_max in BYTES_PER_DAY_MAX.items():
            assert 0 < sum(len(encode(x)) for x in guests.reported(kind)) < bytes_max, kind
        await anyio.sleep(AGENT_REPORTS.interval_s + 60)
        assert guests.reported(msg.GuestChanged)[-1].guest.hostname.startswith(f"{guests.value} ")
        await anyio.sleep(DAY_S / 2)
        assert watch.guest_loads()[0].vcpus == (0.0,)
        last = guests.reported(msg.EfiVariablesChanged)[-1]
        assert last.variables == await guests.efi_variables("vm")


@virtual
async def test_guest_agents_that_respond_slowly_do_not_delay_other_guests() -> None:
    guests = HostileGuests({f"slow{number}": 40.0 for number in range(10)})
    async with watching(guests):
        await anyio.sleep(300)
        guests.response_times_s["new"], began = 0.1, anyio.current_time()
        await anyio.sleep(300)
    changes = [(at, x) for at, x in guests.reports if isinstance(x, msg.GuestChanged)]
    assert min(at for at, body in changes if body.vm_uuid == "new") < began + 31


@virtual
async def test_a_reset_loop_is_rate_limited_but_a_power_off_is_not() -> None:
    async with agents.one_host() as pool:
        start = agents.command("start", msg.StartDomain(config=agents.domain()))
        await pool.leader.send(agents.HOST, start)
        await pool.leader.outcome("start")

        async def changes() -> list[msg.DomainChange]:
            return [x.change for x in agents.bodies(await pool.leader.reports(), msg.DomainChanged)]

        for _ in range(30):
            pool.fabric.guest_reboot(agents.VM)
            await anyio.sleep(2)
        assert await changes() == [msg.DomainChange.REBOOTED] * REBOOT_REPORTS.burst
        await anyio.sleep(REBOOT_REPORTS.interval_s)
        assert len(await changes()) == REBOOT_REPORTS.burst + 1
        pool.fabric.guest_power_off(agents.VM)
        await anyio.sleep(2)
        assert (await changes())[-1] is msg.DomainChange.POWERED_OFF


@pytest.mark.parametrize(
    "text",
    ["a\0b", "a\ud800\udcff", "\x1b[2J\n", "\uffff", pytest.param("x" * 10**6, id="huge")],
)
def test_any_string_from_a_guest_becomes_short_and_printable(text: str) -> None:
    sight = msg.GuestInfo(agent_version=text, hostname=text, system={text: text})
    clean = sanitize(replace(sight, addresses={text: (text, f"fe80::1%{text}")}))
    assert len(encode(clean)) < 2_000
    texts = (clean.agent_version, clean.hostname, *clean.system, *clean.system.values())
    assert all(each.isprintable() for each in texts)
    assert list(clean.addresses.values()) == [("fe80::1",)]


def test_a_deeply_nested_response_has_no_version() -> None:
    assert parse_agent_version("[" * 1_000_000) == ""
