"""Installs a new version on this machine, as one step of a rolling update.

The plan contains the digest of the package for each operating system release. The leader's machine
copies these digests from the event log. This machine downloads its package from a master, and
verifies the digest.

The package must also be signed by a key that this machine trusts, so permission to update the pool
does not grant root access here. apt-get runs in its own systemd unit, because the installation
restarts this process.

A machine that a request names responds with the new version or with an error, even if the request
was withdrawn. It reports no error while an installation is running, because the update job then
proceeds to the next machine.
"""

import asyncio
import hashlib
import ssl
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import closing
from http.client import HTTPException
from pathlib import Path
from typing import Final

import structlog

from pool_master.core.hosts.update_order import missing_package_advice
from shared.network.http_proxy import HttpProxy
from shared.process.supervision import exits_within
from shared.tls.revocation_check import reject_revoked
from shared.untrusted.package_signature import SignatureError, assert_signed
from shared.xenapi.patching import PatchStep
from shared.xenapi.product import PRODUCT
from vmpool.machine.config.machine_files import CA_FILE, ROOT, Identity, write_private
from vmpool.machine.config.plan import DeployError, Installation, Machine, Plan
from vmpool.machine.jobs.repository import SOURCES, apt_variables
from vmpool.machine.joining.client import OK, ConnectionCache, connection_to, fetch_plan
from vmpool.machine.joining.messages import PACKAGE_PATH, MemberRequest

CACHE: Final = ROOT / "var/cache/vmpool"
UNIT: Final = "vmpool-update"
# systemd deletes this file when the unit has ended.
UNIT_FILE: Final = ROOT / f"run/systemd/transient/{UNIT}.service"
# The proxy's password must not be on a command line or in a unit's properties, which are public.
PROXY_FILE: Final = ROOT / f"run/{UNIT}.env"
SYSTEMD_RUN: Final = (
    *("systemd-run", "--wait", "--collect", "--quiet", f"--unit={UNIT}"),
    f"--property=EnvironmentFile=-{PROXY_FILE}",
    # A shutdown waits for dpkg instead of terminating it, and so does the OOM kill of a script.
    *("--property=KillSignal=SIGCONT", "--property=TimeoutStopSec=1500"),
    "--property=OOMPolicy=continue",
)
INSTALL_COMMAND: Final = (
    # Unattended upgrades may be running. apt-get waits for their dpkg lock, but would fail while
    # they download into the default cache directory.
    *("apt-get", "install", "-o", "DPkg::Lock::Timeout=600", "-o", f"Dir::Cache::Archives={CACHE}"),
    *("--quiet", "--yes", "--allow-downgrades"),
)
INSTALL_TIMEOUT_S: Final = 1_500.0
READ_BYTES: Final = 1 << 20
LOG_TAIL_LINES: Final = 5
NOT_INSTALLED: Final = (
    "the request has expired or was withdrawn; check the machine's clock, and resume the update"
)

log = structlog.get_logger(__name__)


def pending_installation(plan: Plan, machine: Machine) -> Installation | None:
    """Return the plan's installation request if this machine must respond to it, else None.

    A request that has failed here or names the running version is ignored, and so is the step of a
    patch run.
    """
    request = plan.installation
    is_requested = machine.uuid in request.machines and machine.uuid not in request.errors
    is_new = request.version != PRODUCT["vmpool"] and request.version not in PatchStep
    return request if is_requested and is_new else None


def is_installer_running() -> bool:
    """Return whether apt-get is running for an update, even if an earlier process started it."""
    return UNIT_FILE.exists()


def request_proxy(plan: Plan, identity: Identity, machine: Machine) -> HttpProxy | None:
    """Return the pool's HTTP proxy from the first master that knows it, or None.

    A failure does not stop the installation, because most updates need no new dependencies.
    """
    request = MemberRequest(uuid=machine.uuid, needs_proxy=True)
    with closing(ConnectionCache()) as cache:
        for master in plan.master_machines:
            try:
                found = fetch_plan(cache, master.address, plan, machine, identity, request=request)
            except (DeployError, OSError) as error:
                log.info("machine.proxy_unknown", master=master.name, why=str(error))
            else:
                return HttpProxy.from_map(found.proxy)
    return None


async def install(plan: Plan, request: Installation, *, proxy: HttpProxy | None = None) -> str:
    """Download, verify and install the requested package. apt uses `proxy` for its dependencies.

    On success, the package restarts the machine service. This process must then exit promptly,
    because the installation waits for it.

    Returns:
        The reason for a failure, or "" on success. It is also "" if apt-get is still running after
        INSTALL_TIMEOUT_S.
    """
    digests = dict(each.split("=") for each in request.packages.split())
    digest = digests.get(PRODUCT["system"])
    if digest is None:  # This machine has joined or changed its release since the update began.
        return missing_package_advice(request.version, PRODUCT["system"])
    file = CACHE / f"{digest}.deb"
    try:
        await asyncio.to_thread(_fetch, plan, digest, file)
        await asyncio.to_thread(assert_signed, file)
        return await run_installer(
            (*INSTALL_COMMAND, str(file)),
            variables={"DEBIAN_FRONTEND": "noninteractive"},
            proxy=proxy,
            timeout_s=INSTALL_TIMEOUT_S,
        )
    except SignatureError as error:
        return f"the package {error}"
    except (DeployError, OSError) as error:
        return str(error) or type(error).__name__
    finally:
        file.unlink(missing_ok=True)


async def run_installer(
    command: Sequence[str],
    *,
    variables: Mapping[str, str],
    proxy: HttpProxy | None,
    timeout_s: float | None,
) -> str:
    """Run apt-get in its own systemd unit, which is never killed, with these environment variables.

    Returns:
        The reason for a failure, or "" on success. It is also "" if apt-get is still running after
        `timeout_s`.
    """
    settings = (f"--setenv={name}={value}" for name, value in variables.items())
    try:
        await asyncio.to_thread(_write_proxy_file, proxy)
        process = await asyncio.create_subprocess_exec(*SYSTEMD_RUN, *settings, *command)
        if timeout_s is not None and not await exits_within(process, timeout_s):
            log.warning("machine.installation_slow")
            return ""
        code = await process.wait()
        return f"apt-get failed: {await asyncio.to_thread(_installer_log_tail)}" if code else ""
    finally:
        PROXY_FILE.unlink(missing_ok=True)


def proxy_variables(proxy: HttpProxy | None) -> dict[str, str]:
    """Return the environment variables with which apt uses `proxy` for this machine's sources."""
    return apt_variables(proxy, [SOURCES.parent.with_suffix(""), *SOURCES.parent.glob("*")])


def _write_proxy_file(proxy: HttpProxy | None) -> None:
    PROXY_FILE.unlink(missing_ok=True)
    if variables := proxy_variables(proxy):
        lines = (f"{name}={value}\n" for name, value in variables.items())
        write_private(PROXY_FILE, "".join(lines).encode())


def _fetch(plan: Plan, digest: str, file: Path) -> None:
    """Download the package into `file` from the first master that has it.

    Unreachable masters and downloads with the wrong digest are skipped.

    Raises:
        DeployError: no master serves a package with this digest.
    """
    file.parent.mkdir(exist_ok=True)
    context = reject_revoked(
        ssl.create_default_context(cadata=plan.authority.certificate), ROOT / CA_FILE
    )
    for master in plan.master_machines:
        try:
            if _download(master.address, context, digest, file):
                return
        except OSError, HTTPException:
            continue
    raise DeployError("no master has the package any more: upload it to the pool again")


def _download(address: str, context: ssl.SSLContext, digest: str, file: Path) -> bool:
    """Download a package from one master, and return whether its digest matches."""
    connection, checksum = connection_to(address, context), hashlib.sha256()
    try:
        connection.request("GET", f"{PACKAGE_PATH}/{digest}")
        with connection.getresponse() as response, file.open("wb") as output:
            while response.status == OK and (chunk := response.read(READ_BYTES)):
                checksum.update(chunk)
                output.write(chunk)
    finally:
        connection.close()
    return checksum.hexdigest() == digest


def _installer_log_tail() -> str:
    argv = ["journalctl", f"--unit={UNIT}", "--output=cat", f"--lines={LOG_TAIL_LINES}"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60)
    return " ".join(done.stdout.split())
