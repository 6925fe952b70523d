"""A client that installs VMs from all kinds of sources, uses them, and uninstalls them.

Like the CLI, it repeats a request with its idempotency key, and uses a new key after a leader
change. It sometimes cancels an installation, breaks an upload, or walks away.
"""

import asyncio
from base64 import b64encode
from itertools import count
from typing import Any, Final

from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.state.vm import Vm
from pool_master.shell.transfers.http import IMPORT_PATH
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from shared.storage.sr_types import NFS
from shared.xenapi.enums import PowerState, VbdMode, VbdType
from shared.xenapi.errors import InstallationInterrupted
from shared.xenapi.installation import IF_SUPPORTED, UPLOAD, UPLOADS_COMPLETE_KEY, UPLOADS_KEY
from shared.xenapi.refs import NULL, VmRef
from vmpool.simulator.checks.installations import NAME_PREFIX, InstallationChecks
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import MIB, Client, Refused
from vmpool.simulator.clients.disk_client import create_vdi
from vmpool.simulator.clients.replication_client import MINIMAL_MEMORY
from vmpool.simulator.memory.images import DISK_BYTES, image_bytes, uniform_content
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.http_requests import HttpRequest, send_request
from vmpool.simulator.world.port import ConnectionDropped

SR_LOCATION: Final = "/srv/installed"
VMS_MAX: Final = 6
POLL_INTERVAL_S: Final = 0.3
# The chance of each way to give up an installation.
GIVE_UP_PROBABILITY: Final = 0.1
EMPTY_DISK: Final = {"virtual_size": str(8 * MIB)}
CLOUD_INIT: Final = {"user_data": b64encode(b"#cloud-config\n").decode()}
PROVISIONED_DISK: Final = f'<provision><disk size="{4 * MIB}"/></provision>'


class InstallClient(Client):
    """A client that installs and uninstalls VMs during `run`. One client must `populate` first."""

    def __init__(
        self, cluster: Cluster, checks: Checks, name: str, installations: InstallationChecks
    ) -> None:
        super().__init__(cluster, checks, name, vms_max=VMS_MAX)
        self._cluster, self._installations = cluster, installations
        self._numbers = count(1)
        self._until = 0.0

    async def populate(self) -> None:
        """Create an SR, a disk that serves as image and CD, and a template with a disk."""
        call = self.session.call
        host, where = (await call("host.get_all"))[0], {"location": SR_LOCATION}
        sr = await call("SR.create", host, where, "0", "installed", "", NFS, "", True, {})
        self._installations.spare_disks.append(await create_vdi(self.session, sr))
        name = f"{NAME_PREFIX}template"
        record = {"name_label": name, "is_a_template": True, **MINIMAL_MEMORY}
        record["other_config"] = {"disks": PROVISIONED_DISK}
        self._installations.requested[name] = 1, 0
        await call("VM.install", NULL, record, [EMPTY_DISK], [], [], {"SR": sr})

    async def run(self, *, until: float) -> None:
        """Install and uninstall VMs until the event loop's time reaches `until`."""
        self._until = until
        await super().run(until=until)

    async def delete_reported_disks(self) -> None:
        """Delete each disk that VM.uninstall has reported as remaining, until cancelled."""
        while True:
            await asyncio.sleep(10 * POLL_INTERVAL_S)
            for vdi in [x for x in self._installations.undeleted if x in self._checks.pool.vdis]:
                try:
                    await self.session.call("VDI.destroy", vdi)
                except (Refused, ConnectionDropped) as error:
                    self.record_failure(repr(error))

    async def _perform_random_action(self) -> None:
        template, *others = (self._checks.pool.vms[x] for x in self._installations.vms)
        vms, chance = [x for x in others if not x.is_a_snapshot], self._rng.random()
        if not vms or (len(others) < VMS_MAX and chance < 0.6):
            snapshots = (x for x in others if x.is_a_snapshot)
            await self._install(self._rng.choice((None, template, *snapshots)))
            return
        vm, call = self._rng.choice(vms), self.session.call
        if chance < 0.2 or chance > 0.9:
            await call("VM.snapshot", vm.ref, f"{NAME_PREFIX}snapshot", [])
        elif vm.power_state is not PowerState.HALTED:
            await self.operate("VM.hard_shutdown", vm.ref)
        elif chance > 0.8:
            await self.operate("VM.start", vm.ref, False, False)
        else:
            await call("VM.uninstall", vm.ref, await call("VM.get_uninstalled_objects", vm.ref))

    async def _install(self, source: Vm | None) -> None:
        """Install one VM with random devices, and start again after each leader change."""
        name = f"{NAME_PREFIX}{self.name} {next(self._numbers)}"
        values = self._draw_parameters(source, name)
        for attempt in count():
            task = await self._call_until_answered(
                "Async.VM.install", *values, key=f"{name}/{attempt}"
            )
            error = await self._follow(task)
            self._checks.log(f"{self.name}: the installation of {name} ends with {error}")
            if error[:1] == ["INTERNAL_ERROR"]:
                raise Refused(error)
            if error != [InstallationInterrupted.code] or self._world.loop.time() > self._until:
                return

    def _draw_parameters(self, source: Vm | None, name: str) -> list[Any]:
        """Return the parameters of VM.install, and tell the checks what they must result in."""
        rng, pool, image = self._rng, self._checks.pool, self._installations.spare_disks[0]
        kinds = rng.choices(("", image, UPLOAD), k=rng.randint(0, 2))
        disks = [EMPTY_DISK | {"source": kind} for kind in kinds]
        inherited = vbds_of_vm(pool, source.ref) if source else []
        has_cd = rng.random() < 0.3 and all(image != x.config.VDI for x in inherited)
        vifs = [{"network": x} for x in list(pool.networks)[: rng.randint(0, 1)]]
        cloud_init = CLOUD_INIT if rng.random() < 0.4 else {}
        if cloud_init:  # The new seed disk replaces the source's, its only read-only disk.
            seed = VbdType.DISK, VbdMode.RO
            inherited = [x for x in inherited if (x.config.type, x.config.mode) != seed]
        options = {"SR": rng.choice(list(pool.srs)), "TPM": rng.choice(("false", IF_SUPPORTED))}
        options["full_copy"] = "true" if rng.random() < 0.2 else "false"
        provisions = source is not None and "disks" in source.config.other_config
        self._installations.requested[name] = (
            len(inherited) + provisions + len(disks) + has_cd + bool(cloud_init),
            len(vifs_of(pool, source.ref if source else VmRef(NULL))) + len(vifs),
        )
        record, cds = {"name_label": name, **MINIMAL_MEMORY}, [image] * has_cd
        return [source.ref if source else NULL, record, disks, cds, vifs, options, cloud_init]

    async def _follow(self, task: str) -> list[str]:
        """Upload the task's disks and wait for its end. Return its error, or [] without one."""
        has_uploaded = False
        while self._world.loop.time() < self._until:
            record = await self._call_until_answered("task.get_record", task)
            if record["status"] not in {"pending", "cancelling"}:
                return list(record["error_info"])
            if not has_uploaded and (vdis := record["other_config"].get(UPLOADS_KEY)):
                if self._rng.random() < GIVE_UP_PROBABILITY:
                    break
                has_uploaded = True
                await self._upload(task, vdis.split())
            elif self._rng.random() < GIVE_UP_PROBABILITY / 2:
                await self._call_until_answered("task.cancel", task)
            await asyncio.sleep(POLL_INTERVAL_S)
        return []

    async def _upload(self, task: str, vdis: list[str]) -> None:
        """Upload the disks and confirm that. After a failure, cancel the installation."""
        image = image_bytes(uniform_content(self.name))
        try:
            for vdi in vdis:
                address, session = await self.session.leader_connection()
                request = HttpRequest(
                    path=IMPORT_PATH,
                    query=f"session_id={session}&vdi={vdi}",
                    parts=tuple(
                        image[at:][:CHUNK_BYTES_MAX] for at in range(0, DISK_BYTES, CHUNK_BYTES_MAX)
                    ),
                    pause_s=self._rng.choice((0.0, 0.1, 1.0)),
                    disconnect_at=2 if self._rng.random() < GIVE_UP_PROBABILITY else 0,
                    is_chunked=True,
                )
                response = await send_request(self._cluster, address, request)
                if response.status != 200:
                    raise Refused(bytes(response.body).decode().split())  # noqa: TRY301 - like a drop
            await self.session.call("task.add_to_other_config", task, UPLOADS_COMPLETE_KEY, "true")
        except Refused, ConnectionDropped:
            await self._call_until_answered("task.cancel", task)

    async def _call_until_answered(self, method: str, *values: Any, key: str = "") -> Any:
        while True:
            try:
                return await self.session.call(method, *values, key=key)
            except ConnectionDropped:
                self.record_failure("connection dropped")
