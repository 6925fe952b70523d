"""Checks that the hosts of a shared SR see the same data.

A host that has mounted a copy of the share passes every check of its own. One guest therefore boots
on each host in turn, verifies all records that it has written so far, and writes more. After two
rounds, each host has read what each other host has written. The second round also finds a host that
reads outdated data from its cache.

An ISO library cannot hold a disk. Each host uploads a small ISO with a new name instead, and a guest
on each host inserts those of the other hosts.
"""

import errno
import io
import secrets
from collections.abc import Sequence
from functools import partial
from typing import Final

from pool_master.core.schema.default_records import PLAIN_VBD
from shared.storage.disk_images import RAW
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.validation import Area
from vmpool.client.alerts import describe_error
from vmpool.client.disks import create_disk
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import NULL
from vmpool.client.transfers import IMPORT_PATH, upload
from vmpool.validation.checks import Check, CheckFailed, CheckSkipped, Context, Series, list_hosts
from vmpool.validation.guest import GuestError
from vmpool.validation.inventory import SrInfo
from vmpool.validation.plan import SHARED_ACCESS, Place
from vmpool.validation.probe import Probe
from vmpool.validation.runner import REFUSALS

FIRST_WRITE: Final = "write for other hosts"
SECOND_ROUND: Final = f"{SHARED_ACCESS}, second round"
# The client's usual text for VDI_MISSING blames a scan or a CD.
_NO_IMAGE: Final = "the new disk does not exist on this host"
ISO_BYTES: Final = 2**20
_CD_DRIVE: Final = PLAIN_VBD | {"VDI": NULL, "type": "CD", "mode": "RO", "empty": True}
_READ_ONLY: Final = tuple([SrBackendFailure.code, str(x)] for x in (errno.EROFS, errno.EACCES))
_REMEDY: Final = (
    "Check that all hosts use the same storage for {sr}, and not a copy of it. For a directory, "
    "compare the output of `findmnt --target` on the hosts."
)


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
            remedy=_REMEDY.format(sr=place.sr_name),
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


def library_series(library: SrInfo, places: Sequence[Place]) -> Series:
    """Return the checks in which at least two hosts open each other's uploads to an ISO library."""
    steps = _LibrarySteps(library)
    checks = (
        Check(
            area=Area.STORAGE,
            subject=f"{library.name} on {place.host_name}",
            name=name,
            action=partial(action, place),
            remedy=_REMEDY.format(sr=library.name),
        )
        for name, action in ((FIRST_WRITE, steps.write), (SHARED_ACCESS, steps.read))
        for place in places
    )
    return Series(tuple(checks), tuple(place.host for place in places))


class _LibrarySteps:
    def __init__(self, library: SrInfo) -> None:
        self._library = library
        self._isos: dict[Place, str] = {}

    def write(self, place: Place, context: Context) -> str:
        name, job = f"validation-{secrets.token_hex(8)}.iso", place.owner(context.job)
        try:
            iso = create_disk(context.client, name, ISO_BYTES, sr=self._library.ref, job=job)
        except ApiError as error:
            if error.description[:2] not in _READ_ONLY:
                raise
            raise CheckSkipped(
                "the library is read-only on this host", _REMEDY.format(sr=self._library.name)
            ) from error
        context.defer(lambda client: client.call("VDI.destroy", iso))
        data = io.BytesIO(bytes(ISO_BYTES))
        upload(
            context.client, IMPORT_PATH, data, lambda *_: None, size=ISO_BYTES, vdi=iso, format=RAW
        )
        self._isos[place] = iso
        return "this host has written a new ISO"

    def read(self, place: Place, context: Context) -> str:
        others = {writer: iso for writer, iso in self._isos.items() if writer != place}
        if not others:
            raise CheckSkipped(
                "no other host has written to the library", "See the rows of its other hosts."
            )
        probe, errors = Probe.create(context, place), dict[str, ApiError]()
        drive = context.api.VBD.create(_CD_DRIVE | {"VM": probe.vm})
        probe.start()
        for writer, iso in others.items():
            try:
                context.tasks.VBD.insert(drive, iso)
            except ApiError as error:
                errors[writer.host_name] = error
            else:
                context.tasks.VBD.eject(drive)
        probe.destroy()
        if errors:
            first = next(iter(errors.values()))
            is_missing = first.code == "VDI_MISSING"
            cause = _NO_IMAGE if is_missing else describe_error(context.client, first)
            raise CheckFailed(f"a guest cannot open the ISO from {list_hosts([*errors])}: {cause}")
        return f"a guest has opened the ISO from {list_hosts([x.host_name for x in others])}"
