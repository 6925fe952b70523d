"""SCSI-3 persistent reservations, through sg_persist.

A LUN accepts writes only from paths on which a key is registered. A host must therefore register
each path that appears later. SCSI has no command that registers a path only if the key still
exists, so a host that is preempted between its check and its registration would undo its own
fencing.

`register_paths` closes that gap. It first disables all paths in the multipath device, which queues
the I/O. Disabling only the new path is not enough, because LIO accepts writes on every session of
an initiator that has one registration. It then registers the path, and reads the keys again.

A preemption removes all registrations of a key, and the LUN lists a key once for each registration.
If the key is listed more often than this host has unconfirmed registrations, no preemption has
occurred. Otherwise the registration is withdrawn before the paths are enabled. A file marks each
unconfirmed path, so that the next agent withdraws the registration if this one is killed.

The array may assign a path's LUN number to another LUN. A path is therefore asked for its identity
when keys are read or registered through it, and is removed from the kernel if that has changed.

Each LUN's multipath device has a file in `/etc/multipath/conf.d`. `recheck_wwid` finds a path that
now leads to another LUN, and also applies to the machine's own LUNs of that model.
"""

import asyncio
import fcntl
import re
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from host_agent.shell.luns.devices import Disk, disks_of, multipath_device, verify_identity
from host_agent.shell.luns.multipath import is_configured, set_path_enabled
from host_agent.shell.luns.programs import SAN_TIMEOUT_S, failure_reason, run, run_directory
from host_agent.shell.ports.luns import KeyNotRegistered
from shared.storage.luns import Reservation
from shared.xenapi.errors import SrBackendFailure

# An array may need long to abort the commands of a host that does not respond.
_PREEMPT_TIMEOUT_S: Final = 60.0
# The first commands after a change by another host fail with "unit attention".
_ATTEMPTS_MAX: Final = 6
# The exit codes of sg_persist.
_UNIT_ATTENTION: Final = 6
_UNSUPPORTED: Final = (5, 9, 19)  # Since sg3-utils 1.48, 19 replaces 5 for an invalid parameter.
_CONFLICT: Final = 24
_TYPE_OPTION: Final = "--prout-type=7"
_TYPE_NAME: Final = "Write Exclusive, all registrants"

Result = CompletedProcess[str]


class LunReservations:
    """This host's access to the reservation of one LUN. The methods implement those of `Luns`."""

    def __init__(self, scsi_id: str) -> None:
        self._scsi_id = scsi_id
        self._registration_lock = asyncio.Lock()
        self._is_supported: bool | None = None
        self._preferred_disk = ""
        # An earlier agent may have left the paths disabled.
        self._may_be_disabled = True
        # The key, the LUN's key list and the paths for which all registrations were last verified.
        self._verified: tuple[int, str, list[str]] | None = None

    async def read(self) -> Reservation:
        """Return the keys and the reservation."""
        is_registering = _is_locked(_lock_file_of(self._scsi_id))
        listing = await self._on_any_path("--in", "--read-keys", accepted=_UNSUPPORTED)
        if is_configured(self._scsi_id):  # A probe must not remove the machine's own disks.
            await verify_identity(self._running_disks()[0])
        if listing.returncode:
            return Reservation(is_supported=False)
        if self._is_supported is None:
            found = await self._on_any_path("--in", "--report-capabilities", accepted=_UNSUPPORTED)
            lacks_type = f"{_TYPE_NAME}: 0" in found.stdout
            self._is_supported = "(PTPL_C): 1" in found.stdout and not lacks_type
        keys = tuple(sorted(set(_keys_in(listing))))
        is_held = bool(keys) and await self._reservation_type() == _TYPE_NAME
        return Reservation(
            is_supported=self._is_supported,
            keys=keys,
            is_held=is_held,
            is_registering=is_registering,
        )

    async def register(self, key: int) -> None:
        """Register `key` on all working paths, and reserve the LUN unless another type is held."""
        async with self._registration_lock:
            disks = self._running_disks()
            results = await asyncio.gather(*(_register(disk, key) for disk in disks))
            if all(result.returncode for result in results):
                raise self._error("register a key on", results)
            if self._unconfirmed():
                await self._enable_paths(disks)
            await self._reserve(key)

    async def register_paths(self, key: int) -> bool:
        """Register new paths if `key` is still on the LUN, and return whether it is."""
        async with self._registration_lock:
            await self._withdraw_unconfirmed(key)
            listing = await self._on_any_path("--in", "--read-keys")
            if key not in _keys_in(listing):
                return False
            disks = [disk for disk in self._mapped_disks() if disk.is_running]
            # The listing includes a counter that every registration and preemption increments.
            state = (key, listing.stdout, [disk.address for disk in disks])
            if state == self._verified:
                if not await self._reservation_type():
                    await self._reserve(key)
                return True
            checks = await asyncio.gather(*(_check_registration(disk, key) for disk in disks))
            if not any(check.returncode for check in checks):
                self._verified = state
                return True
            for disk, check in zip(disks, checks, strict=True):
                if check.returncode == _CONFLICT:
                    await self._register_new_path(disk, key)
            return key in _keys_in(await self._on_any_path("--in", "--read-keys"))

    async def unregister(self, key: int) -> None:
        """Remove all registrations of `key`."""
        async with self._registration_lock:
            # Preempting its own key is the only way for a host to reach paths that are gone.
            await self._send_preemption("--preempt", key, key)
            results = await asyncio.gather(*(_register(disk, 0) for disk in self._running_disks()))
            if key in _keys_in(await self._on_any_path("--in", "--read-keys")):
                raise self._error("remove this host's key from", results)

    async def preempt(self, own: int, victim: int) -> None:
        """Remove `victim`, and verify that the LUN no longer accepts writes of its host."""
        await self._reserve(own)
        results = await self._send_preemption("--preempt-abort", own, victim)
        keys = _keys_in(await self._on_any_path("--in", "--read-keys"))
        if own not in keys:
            raise KeyNotRegistered(self._scsi_id)
        # After a timeout the key may be gone while its commands are still being aborted.
        is_answered = results[-1].returncode in {0, _CONFLICT}
        if victim in keys or not is_answered or not await self._reservation_type():
            raise self._error(f"preempt the key {victim:#x} on", results)

    def forget_unconfirmed(self) -> None:
        """Delete the markers of unconfirmed paths, after the LUN has been disconnected."""
        for marker in self._unconfirmed():
            marker.unlink()

    async def _register_new_path(self, disk: Disk, key: int) -> None:
        if not await self._is_confirmed(key):
            return
        await verify_identity(disk)
        self._marker_of(disk).touch()
        self._may_be_disabled = True
        try:
            for each in self._mapped_disks():
                await set_path_enabled(each, is_enabled=False)
            if not (await _register(disk, key)).returncode and await self._is_confirmed(key):
                await self._enable_paths([disk])
        finally:
            await self._withdraw_unconfirmed(key)

    async def _is_confirmed(self, key: int) -> bool:
        """Return whether `key` has a registration that no unconfirmed path can account for."""
        listing = await self._on_any_path("--in", "--read-keys")
        return _keys_in(listing).count(key) > len(self._unconfirmed())

    async def _withdraw_unconfirmed(self, key: int) -> None:
        """Unregister the unconfirmed paths, and enable the paths if no write can pass by mistake."""
        if not (unconfirmed := self._unconfirmed()):
            return
        marked = [disk for disk in self._running_disks() if self._marker_of(disk) in unconfirmed]
        withdrawn = [disk for disk in marked if not (await _register(disk, 0)).returncode]
        if withdrawn or self._may_be_disabled:
            count = _keys_in(await self._on_any_path("--in", "--read-keys")).count(key)
            if not 0 < count <= len(unconfirmed) - len(withdrawn):
                await self._enable_paths(withdrawn)

    async def _enable_paths(self, settled: list[Disk]) -> None:
        """Enable all paths but those that stay unconfirmed, then delete the markers of `settled`."""
        markers = {self._marker_of(disk) for disk in settled}
        remaining = self._unconfirmed() - markers
        for disk in self._mapped_disks():
            if self._marker_of(disk) not in remaining:
                await set_path_enabled(disk, is_enabled=True)
        self._may_be_disabled = False
        for marker in markers:
            marker.unlink(missing_ok=True)

    def _mapped_disks(self) -> list[Disk]:
        device = multipath_device(self._scsi_id)
        names = device.disk_names if device else set()
        return [disk for disk in disks_of(self._scsi_id) if disk.name in names]

    def _marker_of(self, disk: Disk) -> Path:
        return run_directory() / f"{self._scsi_id},{disk.address}.unconfirmed"

    def _unconfirmed(self) -> set[Path]:
        return set(run_directory().glob(f"{self._scsi_id},*.unconfirmed"))

    async def _reserve(self, key: int) -> None:
        """Reserve the LUN, unless the key is not registered or another type of reservation exists."""
        for disk in self._running_disks():
            if not (await _reserve(disk, key)).returncode:
                return

    async def _send_preemption(self, action: str, own: int, victim: int) -> list[Result]:
        """Send a preemption on one path after another until it succeeds, and return the results."""
        results = []
        options = ("--out", action, _TYPE_OPTION, f"--param-rk={own:x}", f"--param-sark={victim:x}")
        for disk in self._running_disks():
            results.append(await _sg_persist(disk, *options, timeout_s=_PREEMPT_TIMEOUT_S))
            if not results[-1].returncode:
                break
        return results

    async def _reservation_type(self) -> str:
        """Return the name of the reservation's type, or "" if the LUN is not reserved."""
        result = await self._on_any_path("--in", "--read-reservation")
        found = re.search(r"type: (.+)", result.stdout)
        return found[1].strip() if found else ""

    async def _on_any_path(self, *options: str, accepted: tuple[int, ...] = ()) -> Result:
        """Return the first result with the exit code 0 or, failing that, one of `accepted`.

        Raises:
            SrBackendFailure: The command has failed on all paths.
        """
        results = []
        for disk in self._running_disks():
            results.append(await _sg_persist(disk, *options))
            if not results[-1].returncode:
                self._preferred_disk = disk.name
                return results[-1]
        if all(result.returncode in accepted for result in results):
            return results[0]
        raise self._error("read the reservation of", results)

    def _running_disks(self) -> list[Disk]:
        """Return the working paths, starting with the path that has responded last.

        Raises:
            SrBackendFailure: No path works.
        """
        disks = [disk for disk in disks_of(self._scsi_id) if disk.is_running]
        if not disks:
            raise SrBackendFailure(
                "", "", f"this host has no working path to the LUN {self._scsi_id}"
            )
        return sorted(disks, key=lambda disk: disk.name != self._preferred_disk)

    def _error(self, action: str, results: list[Result]) -> SrBackendFailure:
        reason = failure_reason(results[-1])
        return SrBackendFailure("", "", f"cannot {action} the LUN {self._scsi_id}: {reason}")


async def _register(disk: Disk, key: int) -> Result:
    """Set the key of one path, or remove it if `key` is 0."""
    try:
        await verify_identity(disk)
    except SrBackendFailure as error:
        return CompletedProcess((), 1, "", error.parameters[-1])
    # The kernel releases this lock when the command has ended, even if its process was killed.
    lock = ("flock", "--shared", "--no-fork", str(_lock_file_of(disk.scsi_id)))
    # The last registration decides whether all keys survive a power loss.
    options = ("--out", "--register-ignore", "--param-aptpl", f"--param-sark={key:x}")
    return await _sg_persist(disk, *options, prefix=lock)


def _lock_file_of(scsi_id: str) -> Path:
    return run_directory() / f"{scsi_id}.lock"


def _is_locked(path: Path) -> bool:
    with path.open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(file, fcntl.LOCK_UN)  # Closing is not enough if another thread has just forked.
    return False


async def _reserve(disk: Disk, key: int) -> Result:
    return await _sg_persist(disk, "--out", "--reserve", _TYPE_OPTION, f"--param-rk={key:x}")


async def _check_registration(disk: Disk, key: int) -> Result:
    """Reserve the LUN through a path. The result is a conflict if the path does not have `key`."""
    result = await _reserve(disk, key)
    if not result.returncode:
        return result
    # A reservation of another type also causes a conflict, and LIO reports a missing key as a
    # communication failure. Replacing the key with itself has neither problem.
    keys = (f"--param-rk={key:x}", f"--param-sark={key:x}")
    return await _sg_persist(disk, "--out", "--register", "--param-aptpl", *keys)


async def _sg_persist(
    disk: Disk, *options: str, prefix: tuple[str, ...] = (), timeout_s: float = SAN_TIMEOUT_S
) -> Result:
    # Closing a disk that was open for writing would make udev examine the disk again.
    argv = (*prefix, "sg_persist", "--no-inquiry", "--readonly", *options, disk.device)
    for _ in range(_ATTEMPTS_MAX - 1):
        if (result := await run(*argv, timeout_s=timeout_s)).returncode != _UNIT_ATTENTION:
            return result
    return await run(*argv, timeout_s=timeout_s)


def _keys_in(listing: Result) -> list[int]:
    """Return the keys in the output of --read-keys, once for each registration."""
    return [int(key, 16) for key in re.findall(r"^\s+0x([0-9a-f]+)$", listing.stdout, re.MULTILINE)]
