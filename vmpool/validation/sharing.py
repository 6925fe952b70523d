"""Checks that the hosts of a shared SR see the same data.

A host that has mounted a copy of the share passes every check of its own. One guest therefore boots
on each host in turn, verifies all records that it has written so far, and writes more. After two
rounds, each host has read what each other host has written. The second round also finds a host that
reads outdated data from its cache.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from shared.xenapi.validation import Area
from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError
from vmpool.validation.checks import Check, CheckFailed, CheckSkipped, Context, Series, list_hosts
from vmpool.validation.guest import GuestError
from vmpool.validation.plan import SHARED_ACCESS, Place
from vmpool.validation.probe import Probe
from vmpool.validation.runner import REFUSALS

FIRST_WRITE: Final = "write for other hosts"
SECOND_ROUND: Final = f"{SHARED_ACCESS}, second round"
# The client's usual text for VDI_MISSING blames a scan or a CD.
_NO_IMAGE: Final = "the new disk does not exist on this host"


def sharing_series(places: Sequence[Place]) -> Series:
    """Return the checks in which at least two hosts read each other's writes to one SR."""
    steps = _SharingSteps()
    visits = [
        (places[0], FIRST_WRITE),
        *((place, SHARED_ACCESS) for place in places[1:]),
        *((place, SECOND_ROUND) for place in places[:-1]),
    ]
    checks = (
        Check(
            area=Area.STORAGE,
            subject=f"{place.sr_name} on {place.host_name}",
            name=name,
            action=partial(steps.write if name == FIRST_WRITE else steps.read_and_write, place),
            needs=() if name == FIRST_WRITE else (FIRST_WRITE,),
            remedy=(
                f"Check that all hosts use the same storage for {place.sr_name}, and not a copy "
                "of it. For a directory, compare the output of `findmnt --target` on the hosts."
            ),
        )
        for place, name in visits
    )
    return Series(tuple(checks), tuple(place.host for place in places))


class _SharingSteps:
    _probe: Probe

    def __init__(self) -> None:
        # The names of the hosts on which the guest has written, by reference.
        self._writers: dict[str, str] = {}

    def write(self, place: Place, context: Context) -> str:
        self._probe = Probe.create(context, place)
        self._probe.boot()
        self._probe.write()
        self._writers[place.host] = place.host_name
        return "a guest on this host has written records to a new disk"

    def read_and_write(self, place: Place, context: Context) -> str:
        others = list_hosts([name for host, name in self._writers.items() if host != place.host])
        if not others:
            raise CheckSkipped(
                "no other host has written to the disk", "See the rows of the SR's other hosts."
            )
        if context.api.VM.get_power_state(self._probe.vm) != "Halted":
            self._probe.stop()
        self._probe.host = place.host
        try:
            self._probe.boot()
        except (ApiError, GuestError) as error:
            code = error.code if isinstance(error, ApiError) else ""
            if code in REFUSALS:
                raise
            cause = _NO_IMAGE if code == "VDI_MISSING" else describe_error(context.client, error)
            raise CheckFailed(
                f"a guest cannot read what was written on {others}: {cause}"
            ) from error
        self._probe.write()
        self._writers[place.host] = place.host_name
        return f"a guest has read what was written on {others}"
