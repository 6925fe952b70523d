"""Runs ClusterLabs fence agents to query, cut or restore a host's power.

A fence agent reads `key=value` lines, including `action`, from its standard input. It exits with 0
if `on` or `off` succeeded. For `status`, exit code 0 means on and exit code 2 means off.

Each run has a time limit, after which the agent and its child processes are killed. Parameters may
be secret, so they never appear in a command line or a log.
"""

import asyncio
import contextlib
import hmac
import json
import os
import re
import secrets
import shutil
import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final, Protocol

import structlog

from shared.messaging.bus import BusUnavailable, KeyValue, WrongLastSequence
from shared.network.http_proxy import without_proxy_variables
from shared.process.config import ConfigError
from shared.process.documents import read_toml_file

log = structlog.get_logger(__name__)

AGENT: Final = "agent"
# This key is not passed to the agent. Changing it gives a rewired device a new fingerprint.
REVISION: Final = "revision"
# This key is not passed either. It declares that the agent reports a suspended machine as off.
MAY_SUSPEND: Final = "may_suspend"
OUTPUT_CHARACTERS_SHOWN: Final = 400
EXIT_CODE_OFF: Final = 2
OUTPUT_OFF: Final = "Status: OFF"
OUTPUT_SWITCHED_OFF: Final = "Success: Powered OFF"
# The agents of hypervisors, clouds and Intel AMT, also as the beginning of a wrapper's name. Their
# "off" can be a suspended or hibernated machine, whose guests continue when it is resumed. Their
# action "off" then succeeds without doing anything.
_SUSPENDING_AGENTS: Final = re.compile(
    r"fence_(amt|vmware|virsh|virt|xvm|vbox|xenapi|pve|rhevm|skalar|kubevirt|openstack|compute"
    r"|nutanix_ahv|aws|azure_arm|gce|aliyun|ecloud|ibm_vpc|ibm_powervs|docker|ldom|lpar|zvm)"
)
# The entry in the masters' key-value bucket that holds the key for fingerprints.
FINGERPRINT_KEY: Final = "fencing"
KEY_TIMEOUT_S: Final = 1.0
KEY_RETRY_DELAY_S: Final = 0.25


class PowerStatus(Enum):
    """The result of a status query. UNKNOWN means that the agent failed or timed out.

    STOPPED is the "off" of a hypervisor's agent. It does not prove that the host's guests are dead.
    """

    ON = "on"
    OFF = "off"
    STOPPED = "stopped"
    UNKNOWN = "unknown"


class FenceDevice(Protocol):
    """The device that controls one host's power."""

    @property
    def name(self) -> str:
        """The name of the fence agent."""
        ...

    @property
    def configuration(self) -> str:
        """A canonical form of the device's configuration, including its secrets."""
        ...

    async def run(self, action: str) -> tuple[int, str]:
        """Run `status`, `on` or `off`, and return the agent's exit code and output.

        Raises:
            OSError: the agent cannot be started.
        """
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceAgent:
    """A fence device that is controlled by running the executable at `path`."""

    path: str
    parameters: Mapping[str, str]
    revision: str = ""
    may_suspend: bool = False

    @property
    def name(self) -> str:
        """The name of the fence agent."""
        return Path(self.path).name

    @property
    def configuration(self) -> str:
        """A canonical form of the device's configuration, including its secrets."""
        return json.dumps([self.name, self.revision, sorted(self.parameters.items())])

    async def run(self, action: str) -> tuple[int, str]:
        """Run the fence agent with `action`, and return its exit code and output.

        Any remaining processes of the agent are killed when the call ends or is cancelled.
        """
        lines = {**self.parameters, "action": action}
        options = "".join(f"{key}={value}\n" for key, value in lines.items())
        process = await asyncio.create_subprocess_exec(
            self.path,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
            # Fencing must not depend on a proxy, which may be a guest of the failed host.
            env=without_proxy_variables(os.environ),
        )
        try:
            output, _ = await process.communicate(options.encode())
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
        assert process.returncode is not None
        return process.returncode, output.decode(errors="replace")


class Fencing:
    """The fence devices of all hosts, by host UUID.

    Args:
        devices: the devices in this master's configuration.
        key: the entry in which the masters share the key for fingerprints.
        wait_s_max: the time limit for one run of a fence agent.
        new_key: generates the key for fingerprints; the simulator replaces it to be deterministic.
    """

    def __init__(
        self,
        devices: Mapping[str, FenceDevice],
        key: KeyValue | None,
        *,
        wait_s_max: float,
        new_key: Callable[[], str] = secrets.token_hex,
    ) -> None:
        self._devices = devices
        self._key = key
        self._wait_s_max = wait_s_max
        self._new_key = new_key

    def has_device(self, host_uuid: str) -> bool:
        """Return whether this host has a fence device."""
        return host_uuid in self._devices

    def agent_name(self, host_uuid: str) -> str:
        """Return the name of the host's fence agent."""
        return self._devices[host_uuid].name

    async def fetch_fingerprints(self) -> dict[str, str]:
        """Return a fingerprint of each device's configuration, by host UUID.

        Masters with the same configuration compute the same fingerprint. Fingerprints are written
        to the log, so they are HMACs with a random key that only the masters can read: a plain
        hash would let readers of the log guess passwords. Retries until the key is available.
        """
        if not self._devices:
            return {}
        key = await self._fetch_key()
        return {
            uuid: hmac.digest(key, f"{uuid} {device.configuration}".encode(), "sha256")[:16].hex()
            for uuid, device in self._devices.items()
        }

    async def _fetch_key(self) -> bytes:
        """Return the masters' HMAC key, creating it on first use. Retries indefinitely."""
        assert self._key is not None
        while True:
            try:
                if stored := await self._key.get(timeout_s=KEY_TIMEOUT_S):
                    return stored[1]
                key = self._new_key().encode()
                await self._key.put(key, revision=0, timeout_s=KEY_TIMEOUT_S)
            except (BusUnavailable, WrongLastSequence) as error:
                log.warning("fencing.key_unavailable", why=str(error))
                await asyncio.sleep(KEY_RETRY_DELAY_S)
            else:
                return key

    async def status(self, host_uuid: str) -> PowerStatus:
        """Query the host's power through its fence agent; UNKNOWN if that fails or times out."""
        code, output = await self._run(host_uuid, "status")
        if code == 0:
            return PowerStatus.ON
        # Shells, Python and many tools also exit with 2 after an error, but print a message.
        if code == EXIT_CODE_OFF and (OUTPUT_OFF in output or not output.strip()):
            return PowerStatus.STOPPED if self._may_suspend(host_uuid) else PowerStatus.OFF
        _log_failure(host_uuid, "status", code, output)
        return PowerStatus.UNKNOWN

    def _may_suspend(self, host_uuid: str) -> bool:
        device = self._devices[host_uuid]
        is_declared = isinstance(device, FenceAgent) and device.may_suspend
        return is_declared or _SUSPENDING_AGENTS.match(device.name) is not None

    async def power_off(self, host_uuid: str) -> str:
        """Switch a host off; return a text for the event log as evidence, or "" on failure."""
        started_at = asyncio.get_running_loop().time()
        if not await self._switch(host_uuid, "off"):
            return ""
        duration_s = asyncio.get_running_loop().time() - started_at
        return f"{self.agent_name(host_uuid)} has switched its power off in {duration_s:.1f} s"

    async def power_on(self, host_uuid: str) -> bool:
        """Switch a host on, and return whether the fence agent reports success."""
        return await self._switch(host_uuid, "on")

    async def _switch(self, host_uuid: str, action: str) -> bool:
        """Run the fence agent with the action "on" or "off", and return whether it succeeded."""
        name = self.agent_name(host_uuid)
        log.warning("fencing.started", host=host_uuid, agent=name, action=action)
        code, output = await self._run(host_uuid, action)
        is_unproven = action == "off" and self._may_suspend(host_uuid)
        if code != 0 or (is_unproven and OUTPUT_SWITCHED_OFF not in output):
            _log_failure(host_uuid, action, code, output)
            return False
        log.warning("fencing.done", host=host_uuid, action=action)
        return True

    async def _run(self, host_uuid: str, action: str) -> tuple[int | None, str]:
        """Return the agent's exit code and output, or None and the reason why it has none."""
        try:
            async with asyncio.timeout(self._wait_s_max):
                return await self._devices[host_uuid].run(action)
        except TimeoutError:
            return None, f"timed out after {self._wait_s_max:g} s"
        except OSError as error:
            return None, f"cannot be started: {error}"


def _log_failure(host_uuid: str, action: str, code: int | None, output: str) -> None:
    shown = output[-OUTPUT_CHARACTERS_SHOWN:]
    log.warning("fencing.failed", host=host_uuid, action=action, code=code, output=shown)


NO_FENCING: Final = Fencing({}, None, wait_s_max=0.0)


def read_devices(path: Path) -> dict[str, FenceAgent]:
    """Read the fence devices from a TOML file, and return them by host UUID.

    The file has one table per host UUID, with the key `agent` and the agent's parameters.

    Raises:
        ConfigError: the file is invalid, other users can access it, or an agent is not installed.
    """
    try:
        is_exposed = path.stat().st_mode & 0o077
        tables = {} if is_exposed else read_toml_file(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error}") from error
    except ValueError as error:
        raise ConfigError(f"{path}: invalid TOML: {error}") from error
    if is_exposed:
        raise ConfigError(
            f"{path}: contains secrets, but other users can access it; run chmod 600 on it"
        )
    return {host: _parse_device(path, host, table) for host, table in tables.items()}


def _parse_device(path: Path, host: str, table: object) -> FenceAgent:
    if not isinstance(table, dict) or not isinstance(table.get(AGENT), str):
        raise ConfigError(
            f"{path}: {host}: expected a table with agent = NAME and the agent's parameters"
        )
    executable = shutil.which(table[AGENT])
    if executable is None:
        raise ConfigError(f"{path}: {host}: the fence agent {table[AGENT]} is not installed")
    parameters = {key: str(value) for key, value in table.items() if key != AGENT}
    if any("\n" in text for pair in parameters.items() for text in pair):
        raise ConfigError(f"{path}: {host}: a parameter must not contain a line break")
    revision = parameters.pop(REVISION, "")
    parameters.pop(MAY_SUSPEND, None)
    if not isinstance(may_suspend := table.get(MAY_SUSPEND, False), bool):
        raise ConfigError(f"{path}: {host}: {MAY_SUSPEND} must be true or false")
    return FenceAgent(
        path=executable, parameters=parameters, revision=revision, may_suspend=may_suspend
    )
