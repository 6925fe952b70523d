"""Responds to the requests of patch runs, and reports this machine's packages to the pool.

Problem: the leader's machine must know when a machine has finished a step, although either of them
may restart, and the pool may have no leader meanwhile.

Mechanism: a request arrives in the plan, like that of an update. The response is part of the
machine's report, which is stored on its disk, and sent until the pool has recorded it. A machine
without a master has no account, so it sends the report through a master's machine.

Safety: no response is sent while apt is installing. A step that a restart of this service has
interrupted is repeated once apt has ended.
"""

import asyncio
import random
import re
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec import structs

from host_agent.shell.machine import boot_id
from host_agent.shell.power import SYSTEMCTL, machine_power
from shared.network.http_proxy import HttpProxy
from shared.process.periodic_jobs import periodic
from shared.protocol.messages import StopMachine
from shared.xenapi.errors import XenApiError
from shared.xenapi.patching import PROBLEM_CHARACTERS_MAX, PackageReport, PatchResponse, PatchStep
from vmpool.machine.config.machine_files import LOCAL, Identity, write_private
from vmpool.machine.config.plan import DeployError, Installation, Machine, Plan
from vmpool.machine.jobs.installation import (
    CACHE,
    NOT_INSTALLED,
    is_installer_running,
    proxy_variables,
    request_proxy,
    run_installer,
)
from vmpool.machine.joining.client import ConnectionCache, fetch_plan
from vmpool.machine.joining.messages import MemberRequest
from vmpool.machine.joining.package_reports import record_packages
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.patching.apt import NO_HTTP_REDIRECTS, UNATTENDED, Apt, PatchError
from vmpool.machine.patching.checks import lock_holder, unsigned_servers
from vmpool.machine.patching.steps import OPT_OUT, Steps

REPORT_FILE: Final = LOCAL / "packages.json"
ARCHIVES: Final = CACHE / "patches"
POLL_INTERVAL_S: Final = 5.0
INSTALLER_POLL_INTERVAL_S: Final = 0.5
DELAY_S_MAX: Final = 60.0
SURVEY_INTERVAL_S: Final = 3_600.0
# A change of one of these files causes a survey.
_WATCHED: Final = ("var/lib/dpkg/status", "run/reboot-required", OPT_OUT)
# Every user of the pool can read a problem, which may quote the URL of a source or a proxy.
_URL_CREDENTIALS: Final = re.compile(r"://[^/\s]*@")

log = structlog.get_logger(__name__)


class PatchResponder:
    """This machine's report, and the execution of requests. `root` is its root directory."""

    def __init__(self, store: PlanStore, identity: Identity, root: Path) -> None:
        self._store, self._identity, self._root = store, identity, root
        self._steps = Steps(root=root, apt=Apt(str(ARCHIVES)), install=partial(_install, None))
        self._lock = asyncio.Lock()
        self._report = PackageReport()
        with suppress(OSError, msgspec.MsgspecError):
            self._report = msgspec.json.decode(
                (root / REPORT_FILE).read_bytes(), type=PackageReport
            )
        self._is_sent, self._delay_s = False, POLL_INTERVAL_S
        self._surveyed: list[int] = []
        self._next_survey_at = 0.0

    @periodic("package report", every_s=POLL_INTERVAL_S, expected=(OSError,))
    async def poll(self) -> float | None:
        """Survey the packages if they may have changed, and send a report that the pool lacks.

        Returns:
            A longer delay while the pool does not record the report, as with a leader of 0.3.0.
        """
        if self._lock.locked() or is_installer_running():
            return None
        async with self._lock:
            is_due = time.monotonic() >= self._next_survey_at or self._stamps() != self._surveyed
            if is_due and not lock_holder(self._root):
                await self._survey()
            if self._next_survey_at and not self._is_sent:
                await asyncio.to_thread(self._send)
        self._delay_s = POLL_INTERVAL_S if self._is_sent else min(self._delay_s * 1.2, DELAY_S_MAX)
        return self._delay_s

    async def respond(self, plan: Plan, machine: Machine) -> None:
        """Execute the plan's request if it is a new step for this machine, and send the response."""
        request = plan.installation
        if request.version not in PatchStep or machine.uuid not in request.machines:
            return
        last = self._report.response
        is_same_run = last.run == request.packages
        # A master that was off may still serve the request that the last one has replaced.
        if last.request == request.number + 1 or (is_same_run and last.request == request.number):
            return
        if self._lock.locked() or is_installer_running():
            return
        async with self._lock:
            step, is_active = PatchStep(request.version), request.is_active(time.time())
            # The withdrawal of a step that has been executed gets that step's result.
            problem = last.problem if is_same_run and last.step == step else NOT_INSTALLED
            if is_active:
                problem = await self._execute(step, plan, machine)
            await self._store_response(request, problem)
            await asyncio.to_thread(self._send)
            is_reboot = is_active and step is PatchStep.REBOOT and not problem
            if is_reboot and self._report.reboot_reasons:
                await self._reboot(request)

    async def _execute(self, step: PatchStep, plan: Plan, machine: Machine) -> str:
        """Return why the step has failed, or "". A reboot is only checked."""
        if step is PatchStep.REBOOT:
            return "a host reboots through its agent" if machine.is_host else self._steps.disabled()
        proxy = await asyncio.to_thread(request_proxy, plan, self._identity, machine)
        apt = self._steps.apt
        # A pool-admin chooses the proxy, and must not thereby choose what root installs.
        if proxy and (unsigned := await asyncio.to_thread(unsigned_servers, self._root)):
            proxy = replace(proxy, exceptions=(*proxy.exceptions, *unsigned))
            apt = replace(apt, options=NO_HTTP_REDIRECTS)  # They could lead through the proxy.
        apt = replace(apt, variables=proxy_variables(proxy))
        try:
            await replace(self._steps, apt=apt, install=partial(_install, proxy)).execute(step)
        except (PatchError, OSError) as error:
            log.warning("machine.patch_failed", step=step.value, why=str(error))
            return str(error)
        return ""

    async def _reboot(self, request: Installation) -> None:
        try:
            await machine_power(SYSTEMCTL).stop(StopMachine(reboots=True, boot_id=boot_id()))
        except XenApiError as error:
            await self._store_response(request, f"it cannot reboot: {error.description[-1]}")

    async def _store_response(self, request: Installation, problem: str) -> None:
        response = PatchResponse(
            request=request.number,
            run=request.packages,
            step=request.version,
            problem=_URL_CREDENTIALS.sub("://", problem)[:PROBLEM_CHARACTERS_MAX],
        )
        self._report = structs.replace(self._report, response=response)
        await self._survey()
        # On a full disk, the pool must still learn the response.
        with suppress(OSError):
            content = msgspec.json.encode(self._report)
            await asyncio.to_thread(write_private, self._root / REPORT_FILE, content)

    async def _survey(self) -> None:
        stamps = self._stamps()
        self._report, self._is_sent = await self._steps.survey(self._report), False
        self._surveyed, self._next_survey_at = stamps, time.monotonic() + SURVEY_INTERVAL_S

    def _stamps(self) -> list[int]:
        files = (self._root / name for name in _WATCHED)
        return [file.stat().st_mtime_ns if file.exists() else 0 for file in files]

    def _send(self) -> None:
        """Try once to have the pool record the report."""
        plan = self._store.read()
        machine = plan.member_by_host_key(self._identity.host.public)
        if machine is None:
            return
        if plan.has_secrets:
            self._is_sent = record_packages(plan, machine, self._report)
            return
        request = MemberRequest(uuid=machine.uuid, packages=self._report)
        with closing(ConnectionCache()) as cache, suppress(DeployError, OSError):
            address = random.choice(plan.master_machines).address  # noqa: S311 - no secret
            response = fetch_plan(cache, address, plan, machine, self._identity, request=request)
            self._is_sent = response.has_recorded_packages


async def _install(proxy: HttpProxy | None, command: Sequence[str]) -> str:
    error = await run_installer(command, variables=UNATTENDED, proxy=proxy, timeout_s=None)
    # systemd-run can end before its unit, for example when a package restarts systemd or D-Bus.
    while is_installer_running():  # noqa: ASYNC110 - systemd sends no event
        await asyncio.sleep(INSTALLER_POLL_INTERVAL_S)
    return error
