"""Executes the steps of a patch run on this machine, and describes the machine's packages."""

import asyncio
import os
import platform
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from host_agent.shell.machine import boot_id, boot_time_s
from shared.process.background import run_program_async
from shared.xenapi.patching import (
    INSTALL_STEPS,
    NAME_CHARACTERS_MAX,
    OUTDATED_VMS_MAX,
    PROBLEM_CHARACTERS_MAX,
    REASONS_MAX,
    SECURITY_STEPS,
    UPDATES_MAX,
    PackageReport,
    PackageUpdate,
    PatchStep,
)
from vmpool.machine.config.machine_files import ETC
from vmpool.machine.doctor.updates import reboot_reasons
from vmpool.machine.patching.apt import Apt, PatchError
from vmpool.machine.patching.checks import assert_space, lock_holder, outdated_guests

# Root creates this file to forbid patching. No API method writes to its directory.
OPT_OUT: Final = ETC / "no-patching"
# Unattended upgrades, and apt's daily refresh of its lists, usually end within this time.
LOCK_TIMEOUT_S: Final = 60.0
LIBVIRT_TIMEOUT_S: Final = 90.0
RETRY_DELAY_S: Final = 2.0
_QUERY_LIBVIRT: Final = ("virsh", "--connect=qemu:///system", "list")


@dataclass(frozen=True, slots=True, kw_only=True)
class Steps:
    """The steps on the machine whose root directory is `root`.

    Attributes:
        install: runs a command of `Apt.command` to its end, and returns its error or "".
    """

    root: Path
    apt: Apt
    install: Callable[[Sequence[str]], Awaitable[str]]

    def unsupported(self) -> str:
        """Return why apt cannot patch this machine, or ""."""
        if (self.root / "run/systemd/system").exists() and shutil.which("apt-get"):
            return ""
        return "it does not run systemd and apt; if it is a container, replace its image"

    def disabled(self) -> str:
        """Return why the pool may not patch this machine, or ""."""
        if (self.root / OPT_OUT).exists():
            return f"root has turned patching off with the file /{OPT_OUT}"
        return self.unsupported()

    def reboot_reasons(self) -> tuple[str, ...]:
        """Return why the machine needs a reboot."""
        reasons = [*reboot_reasons(self.root, platform.release(), boot_time_s())][:REASONS_MAX]
        return tuple(each[:PROBLEM_CHARACTERS_MAX] for each in reasons)

    async def survey(self, known: PackageReport) -> PackageReport:
        """Return `known` with the machine's current state. Nothing is downloaded or installed.

        If apt fails, the known updates stay. The next check names the problem.
        """
        report = replace(known, boot_id=boot_id(), disabled=self.disabled())
        if self.unsupported():
            return report
        with suppress(PatchError):
            updates = await self.apt.pending()
            updates.sort(key=lambda x: (x.is_kept_back, not x.is_security, not x.needs_reboot))
            shown = tuple(map(_shorten, updates[:UPDATES_MAX]))
            report = replace(report, updates=shown, omitted=len(updates) - len(shown))
        guests = await asyncio.to_thread(sorted, outdated_guests(self.root / "proc"))
        return replace(
            report,
            reboot_reasons=self.reboot_reasons(),
            outdated_vms=tuple(x[:NAME_CHARACTERS_MAX] for x in guests[:OUTDATED_VMS_MAX]),
        )

    async def execute(self, step: PatchStep) -> None:
        """Execute a step other than a reboot. Repeating an installation changes nothing.

        Raises:
            PatchError: the step has failed, or the check has found why an installation would.
        """
        if why := self.disabled():
            raise PatchError(why)
        await _retry(self._assert_unlocked, LOCK_TIMEOUT_S)
        await self.apt.assert_configured()
        if step not in INSTALL_STEPS:
            await self._refresh()
        pending = PackageReport(updates=tuple(await self.apt.pending()))
        updates = pending.installable(is_security_only=step in SECURITY_STEPS)
        assert_space(self.root, updates)
        arguments = await self.apt.select(updates)
        if arguments and step is not PatchStep.CHECK:
            await asyncio.to_thread(os.makedirs, Path(self.apt.archives, "partial"), exist_ok=True)
            await self.apt.download(arguments)
            if step in INSTALL_STEPS:
                await self._install(arguments)

    async def _refresh(self) -> None:
        try:
            await self.apt.refresh()
        except PatchError as error:
            # apt does not wait for the lock of its lists.
            if "Could not get lock" not in str(error):
                raise
            await _retry(self.apt.refresh, LOCK_TIMEOUT_S)

    async def _install(self, arguments: Sequence[str]) -> None:
        had_libvirt = not await self._libvirt_error()
        error = await self.install(self.apt.command(arguments))
        await self.apt.assert_configured()
        if error:
            raise PatchError(error)
        await asyncio.to_thread(shutil.rmtree, self.apt.archives, ignore_errors=True)
        if had_libvirt:
            await _retry(self._assert_libvirt_works, LIBVIRT_TIMEOUT_S)

    async def _assert_unlocked(self) -> None:
        if holder := await asyncio.to_thread(lock_holder, self.root):
            raise PatchError(f"{holder} holds the lock of dpkg; wait until it has finished")

    async def _assert_libvirt_works(self) -> None:
        if error := await self._libvirt_error():
            raise PatchError(f"libvirt does not work after the installation: {error}")

    async def _libvirt_error(self) -> str:
        if not (self.root / "usr/bin/virsh").exists():
            return "it is not installed"
        done = await run_program_async(_QUERY_LIBVIRT, timeout_s=LIBVIRT_TIMEOUT_S)
        return done.stderr.strip() or "virsh has failed" if done.returncode else ""


async def _retry(attempt: Callable[[], Awaitable[None]], timeout_s: float) -> None:
    """Repeat `attempt` while it raises PatchError. The attempt after `timeout_s` is the last."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with suppress(PatchError):
            return await attempt()
        await asyncio.sleep(RETRY_DELAY_S)
    return await attempt()


def _shorten(update: PackageUpdate) -> PackageUpdate:
    names = ("package", "installed", "available")
    return replace(update, **{x: getattr(update, x)[:NAME_CHARACTERS_MAX] for x in names})
