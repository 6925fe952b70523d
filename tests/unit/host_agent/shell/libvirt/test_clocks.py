"""A guest's clock is corrected after a pause, with limited attempts and without losing its offset."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest import mock

import anyio
import libvirt
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from host_agent.core.domains.clock import CLOCK_ERROR_S_MAX
from host_agent.core.domains.xml import DomainEmulation, domain_xml
from host_agent.core.guest_agent.responses import CHANNEL
from host_agent.shell.libvirt.clocks import (
    ATTEMPT_DELAYS_S,
    Correction,
    LibvirtClocks,
    correct_clock,
)
from host_agent.shell.libvirt.guest import GUEST_AGENT_TIMEOUT_S, NO_RESPONSE
from tests.contract.hypervisors import config
from vmpool.simulator.world.virtual_time import virtual

VM = "00000000-0000-4000-8000-000000000001"
FROM_HOST, FROM_RTC = [0], [libvirt.VIR_DOMAIN_TIME_SYNC]


@dataclass
class Guest:
    """A libvirt connection and its only domain, whose guest agent records how its clock is set."""

    platform: dict[str, str] = field(default_factory=dict)
    ahead_s: float = -60
    os: str = "debian"
    is_hung: bool = False
    requests: list[int] = field(default_factory=list)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        methods: dict[str, Callable[..., Any]] = {
            "lookupByUUIDString": lambda _uuid: self,
            "XMLDesc": self._xml,
            "controlInfo": lambda: (libvirt.VIR_DOMAIN_CONTROL_OK, 0, 0),
            "agentSetResponseTimeout": lambda *_: None,
            "guestInfo": lambda *_: {"os.id": self.os},
            "getTime": self._get_time,
            "setTime": self._set_time,
        }
        return methods[name]

    def _xml(self, _flags: int) -> str:
        xml = domain_xml(config(vm_uuid=VM, platform=self.platform), DomainEmulation(driver="qemu"))
        return xml.replace(f'"{CHANNEL}"', f'"{CHANNEL}" state="connected"')

    def _get_time(self) -> dict[str, float]:
        return {"seconds": time.time() + self.ahead_s, "nseconds": 0}

    def _set_time(self, _time: object, flags: int) -> None:
        self.requests.append(flags)
        if self.is_hung:
            raise libvirt.libvirtError("timed out")


@pytest.mark.parametrize(
    ("guest", "expected"),
    [
        (Guest(), FROM_HOST),
        (Guest(ahead_s=0), []),
        (Guest({"sync-time": "false"}), []),
        (Guest({"timeoffset": "-60"}, ahead_s=-200), FROM_HOST),
        (Guest({"timeoffset": "-60"}), []),
        (Guest({"timeoffset": "7200"}), FROM_RTC),
        (Guest({"timeoffset": "7200"}, ahead_s=7_200), []),
        (Guest({"timeoffset": "7200"}, os="mswindows"), FROM_HOST),
    ],
    ids=[
        "late",
        "right",
        "opted out",
        "drifted RTC",
        "agrees with RTC",
        "own time",
        "right own time",
        "Windows",
    ],
)
def test_only_a_wrong_clock_is_set_and_an_intentional_offset_survives(
    guest: Guest, expected: list[int]
) -> None:
    assert correct_clock(guest, vm_uuid=VM, event_offset_s=None, correction=Correction()) == ""
    assert guest.requests == expected


@dataclass
class SlowGuest(Guest):
    """A guest and the host's clock. The first requests each take one of `delays_s`.

    A new time is delayed on its way to the guest. A query is delayed on its way back, or on its way
    to the guest if `is_read_late`.
    """

    delays_s: list[float] = field(default_factory=list)
    is_read_late: bool = False
    rtc_offset_s: int = 0
    now_s: float = 1_000_000.0

    def _wait(self, delay_s: float) -> None:
        self.now_s += delay_s
        if delay_s > GUEST_AGENT_TIMEOUT_S:
            error = libvirt.libvirtError("timed out")
            error.err = (NO_RESPONSE[0],)
            raise error

    def _next_delay_s(self) -> float:
        return self.delays_s.pop(0) if self.delays_s else 0.0

    def _get_time(self) -> dict[str, float]:
        asked_at_s = self.now_s
        self._wait(self._next_delay_s())
        read_at_s = self.now_s if self.is_read_late else asked_at_s
        return {"seconds": read_at_s + self.ahead_s, "nseconds": 0}

    def _set_time(self, _time: object, flags: int) -> None:
        self.requests.append(flags)
        delay_s = self._next_delay_s()
        self.ahead_s, self.rtc_offset_s = -delay_s, -round(delay_s)
        self._wait(delay_s)


@given(
    ahead_s=st.sampled_from([-60, -3, 0, 3]),
    delays_s=st.lists(st.sampled_from([0.0, 1.5, 3.0, 4.5, 6.0]), max_size=6),
    is_read_late=st.booleans(),
)
@example(ahead_s=-60, delays_s=[0.0, 3.0], is_read_late=False)
@example(ahead_s=-60, delays_s=[0.0, 6.0, 4.5], is_read_late=True)
@example(ahead_s=0, delays_s=[6.0], is_read_late=True)
def test_a_slow_guest_ends_with_a_correct_clock(
    ahead_s: int, delays_s: list[float], is_read_late: bool
) -> None:
    guest = SlowGuest(ahead_s=ahead_s, delays_s=[*delays_s], is_read_late=is_read_late)
    with mock.patch("host_agent.shell.libvirt.clocks.time") as clock:
        clock.time = clock.monotonic = lambda: guest.now_s
        clock.time_ns = lambda: int(guest.now_s * 1e9)
        correct = partial(correct_clock, guest, vm_uuid=VM, correction=Correction())
        assert "" in (correct(event_offset_s=guest.rtc_offset_s) for _ in ATTEMPT_DELAYS_S)

    assert abs(guest.ahead_s) <= CLOCK_ERROR_S_MAX
    assert ahead_s or not guest.requests, "a correct clock was set"


@virtual
async def test_a_boot_causes_no_attempt_and_a_pause_causes_a_limited_number() -> None:
    guest = Guest(is_hung=True)

    async def on_libvirt(action: Callable[[Any], Any]) -> Any:
        return action(guest)

    clocks = LibvirtClocks(on_libvirt, lambda: False)
    started, resumed = libvirt.VIR_DOMAIN_EVENT_STARTED, libvirt.VIR_DOMAIN_EVENT_RESUMED
    clocks.on_lifecycle(VM, started, libvirt.VIR_DOMAIN_EVENT_STARTED_BOOTED)
    for expected in (0, len(ATTEMPT_DELAYS_S)):
        clocks.on_lifecycle(VM, resumed, 0)
        with anyio.move_on_after(86_400.0):
            await clocks.correct_after_pauses()
        assert len(guest.requests) == expected


@virtual
async def test_the_retries_of_slow_guests_do_not_delay_a_first_attempt() -> None:
    attempted: list[str] = []

    async def on_libvirt(action: Any) -> str:
        attempted.append(action.keywords["vm_uuid"])
        await anyio.sleep(GUEST_AGENT_TIMEOUT_S)
        if len(attempted) == 3:
            clocks.queue_correction([VM])
        return "timed out"

    clocks = LibvirtClocks(on_libvirt, lambda: False)
    clocks.queue_correction(["a", "b", "c"])
    with anyio.move_on_after(86_400.0):
        await clocks.correct_after_pauses()

    assert attempted[:4] == ["a", "b", "c", VM]
