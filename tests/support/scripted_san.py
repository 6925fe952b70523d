"""A local pool whose simulated hosts see a SAN that a file describes.

It serves the tests of the clients and the master. The hosts get their keys from the leader, but
store disks as in any simulated SR. Run as a module, this is `vmpool up` with such hosts.
"""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast
from urllib.parse import parse_qs, urlsplit

import msgspec
from msgspec import Struct

import tests.support.forked  # noqa: F401 - makes `vmpool up` fork its programs
from host_agent import __main__ as agent_main
from host_agent.config import AgentConfig
from host_agent.shell.hypervisors import Backends, choose_backends
from host_agent.shell.ports.lvm import ActiveVolume
from host_agent.shell.ports.storage import Storage
from host_agent.shell.reports import lun_watch
from host_agent.shell.storage.pool_coordinator import PoolCoordinator
from shared.process.files import write_atomically
from shared.process.programs import die_with_parent
from shared.protocol.storage import StorageConfig, StorageObservation
from shared.storage.luns import (
    CHAP_PASSWORD,
    SCSI_ID,
    IscsiTarget,
    Lun,
    LunContent,
    LunError,
    LunFault,
    LunPath,
    LunsFound,
    ProbeLuns,
    Reservation,
    check_new_lun,
)
from shared.storage.sr_types import HBA_CAPABILITY, ISCSI_CAPABILITY
from tests.support.luns import TARGET_IQN
from tests.support.pool import Process, RunningPool
from vmpool.cli.app import main

PORTALS: Final = ("192.0.2.50:3260", "192.0.2.51:3260")
PASSWORD: Final = "the CHAP password"
_FILE_VARIABLE: Final = "SCRIPTED_SAN"


class San(Struct):
    """The state of the SAN.

    Attributes:
        failed_paths: The portals that each host cannot reach, by the host's name.
        mounted_on: The name of the host that has mounted all LUNs, or "".
    """

    luns: dict[str, Lun] = {}
    failed_paths: dict[str, list[str]] = {}
    mounted_on: str = ""


@contextmanager
def changing(file: Path) -> Iterator[San]:
    """Yield the SAN's state, and store it afterwards."""
    with file.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        san = _read(file)
        yield san
        write_atomically(file, msgspec.json.encode(san))


def _read(file: Path) -> San:
    return msgspec.json.decode(file.read_bytes(), type=San) if file.exists() else San()


class PoolWithSan(RunningPool):
    """Two simulated hosts with the SAN in `san_file`, whose iSCSI target requires PASSWORD."""

    # The module that runs `vmpool up`.
    program = __name__

    def __init__(
        self, directory: Path, *, hypervisor: str = "simulated", name: str = "vmpool"
    ) -> None:
        super().__init__(directory / "pool", hosts=2, hypervisor=hypervisor, name=name)
        self.san_file = directory / "san.json"

    def _spawn(self, words: list[str], environment: dict[str, str]) -> Process:
        # Forked processes overwrite their command line in place. This option reserves the space.
        padding = ("-X", f"padding={'-' * 400}")
        with (self.data / "up.log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, *padding, "-m", self.program, *words],
                env={**environment, _FILE_VARIABLE: str(self.san_file)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=die_with_parent,
            )


class _ScriptedLuns:
    """The parts of `Luns` and `Lvm` that an agent calls without an LVM driver."""

    def __init__(self, host: str, storage: Storage) -> None:
        self._host, self._file = host, Path(os.environ[_FILE_VARIABLE])
        self._connected: dict[str, StorageConfig] = {}
        self._attach, self._detach = storage.attach, storage.detach
        self.coordinator = PoolCoordinator(cast("Any", self), cast("Any", self))

    def capabilities(self) -> tuple[str, ...]:
        return HBA_CAPABILITY, ISCSI_CAPABILITY

    def initiator_name(self) -> str:
        return f"iqn.1993-08.org.debian:{self._host}"

    def connected(self) -> tuple[StorageConfig, ...]:
        return tuple(self._connected.values())

    async def paths(self, _storage: StorageConfig) -> tuple[LunPath, ...]:
        failed = _read(self._file).failed_paths.get(self._host, [])
        return tuple(LunPath(name=portal, is_up=portal not in failed) for portal in PORTALS)

    async def restore_paths(self, _storage: StorageConfig) -> None:
        pass

    async def is_changing(self, _group_name: str) -> bool:
        return False

    async def list_active(self) -> list[ActiveVolume]:
        return []

    async def reservation(self, storage: StorageConfig) -> Reservation:
        return _read(self._file).luns[storage.device_config[SCSI_ID]].reservation

    async def register(self, storage: StorageConfig, key: int) -> None:
        self._set_key(storage, key, is_set=True)

    async def register_paths(self, _storage: StorageConfig, _key: int) -> bool:
        return True

    async def unregister(self, storage: StorageConfig, key: int) -> None:
        self._set_key(storage, key, is_set=False)

    async def preempt(self, storage: StorageConfig, _own: int, victim: int) -> None:
        self._set_key(storage, victim, is_set=False)

    def _set_key(self, storage: StorageConfig, key: int, *, is_set: bool) -> None:
        with changing(self._file) as san:
            lun = san.luns[storage.device_config[SCSI_ID]]
            keys = tuple(x for x in lun.reservation.keys if x != key) + (key,) * is_set
            reservation = Reservation(keys=keys, is_held=bool(keys))
            san.luns[lun.scsi_id] = msgspec.structs.replace(lun, reservation=reservation)

    async def probe(self, request: ProbeLuns) -> LunsFound:
        address = request.address
        try:
            luns = self._log_in(request.chap_password, is_iscsi=bool(address.portals))
        except LunError as error:
            return LunsFound(error=tuple(error.description))
        if address.portals and not address.targets:
            return LunsFound(targets=tuple(IscsiTarget(iqn=TARGET_IQN, portal=x) for x in PORTALS))
        return LunsFound(luns=tuple(x for x in luns.values() if address.scsi_id in {"", x.scsi_id}))

    async def attach(self, storage: StorageConfig, *, is_new: bool) -> StorageObservation:
        """Replace `Storage.attach`."""
        config = storage.device_config
        if storage.kind.transport is not None:
            luns = self._log_in(config.get(CHAP_PASSWORD, ""), is_iscsi="target" in config)
            lun = luns[config[SCSI_ID]]
            if is_new:
                check_new_lun(lun, config)
                with changing(self._file) as san:
                    san.luns[lun.scsi_id] = msgspec.structs.replace(
                        lun, content=LunContent.SR, description="an SR", sr_uuid=storage.sr_uuid
                    )
            await self.coordinator.join(storage)
            self._connected[storage.sr_uuid] = storage
            is_new = True  # The simulated storage knows nothing of an SR that a test has described.
        return await self._attach(storage, is_new=is_new)

    async def detach(self, storage: StorageConfig, *, is_final: bool) -> None:
        """Replace `Storage.detach`."""
        if self._connected.pop(storage.sr_uuid, None):
            await self.coordinator.leave(storage)
        await self._detach(storage, is_final=is_final)

    def _log_in(self, password: str, *, is_iscsi: bool) -> dict[str, Lun]:
        san = _read(self._file)
        if len(san.failed_paths.get(self._host, [])) == len(PORTALS):
            raise LunError(LunFault.UNREACHABLE, "No portal responds")
        if is_iscsi and password != PASSWORD:
            raise LunError(LunFault.LOGIN, "The target has refused the CHAP password")
        if san.mounted_on == self._host:
            return {x: msgspec.structs.replace(lun, is_in_use=True) for x, lun in san.luns.items()}
        return san.luns


def backends_with_san(config: AgentConfig) -> Backends:
    """Return the backends of a simulated host that sees the SAN."""
    backends = choose_backends(config)
    (host,) = parse_qs(urlsplit(config.hypervisor_uri).query)["host"]
    luns = _ScriptedLuns(host, backends.storage)
    vars(backends.storage).update(attach=luns.attach, detach=luns.detach)
    return replace(backends, luns=cast("Any", luns), coordinator=luns.coordinator)


if __name__ == "__main__":
    vars(agent_main).update(choose_backends=backends_with_san)
    vars(lun_watch).update(POLL_INTERVAL_S=0.2)
    main()
