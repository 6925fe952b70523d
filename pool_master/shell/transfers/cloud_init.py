"""Serves PUT /import_cloud_init, which gives a halted VM its cloud-init settings.

The settings are written to a small read-only disk with the label cidata, where cloud-init's NoCloud
data source reads them at the first boot. The parameter `vm` identifies the VM, and the body
contains the settings as JSON.
"""

import io
import struct
from contextlib import suppress
from typing import Final

import msgspec
from starlette.requests import Request

from pool_master.core.rules.hardware.cloud_init import (
    SEED_SUFFIX,
    CloudInit,
    cloud_identity,
    host_name,
    seed_files,
    validate_cloud_init,
)
from pool_master.core.rules.hardware.inherited_seeds import inherit_seed
from pool_master.core.rules.hardware.ssh_keys import with_parsed_keys
from pool_master.core.rules.lookup import vm_of
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.storage.vdi import created_vdi
from pool_master.core.vm.installation.login import first_mac, login_calls, seed_vbd
from pool_master.shell.api.requester import task_of_request
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.transfers.access import ClientTask, TransferAccess, TransferCaller
from pool_master.shell.transfers.guest_passwords import hash_guest_password
from pool_master.shell.transfers.http import UploadEndpoint, ref_from_query
from pool_master.shell.transfers.new_disk import as_stream, import_new_disk
from pool_master.shell.transfers.relay import content_length, stream_body
from pool_master.shell.transfers.streamed_file import StreamedFile
from pool_master.shell.transfers.vms import sr_from_query
from shared.xenapi.errors import ImportFailed
from shared.xenapi.paths import CLOUD_INIT_PATH
from shared.xenapi.refs import VmRef
from shared.xenapi.virtual_hardware import has_version_2_devices
from shared.xenapi.vm_keys import CLOUD_INIT
from shared.xenapi.wording import format_size

VOLUME_LABEL: Final = "cidata"
_BODY_BYTES_MAX: Final = 1 << 20
SEED_BYTES_MAX: Final = 4 << 20
_FILE_NAMES: Final = {"meta-data", "user-data", "vendor-data", "network-config"}


def cloud_init_routes(access: TransferAccess) -> list[XenServerRoute]:
    """Return the route for PUT /import_cloud_init."""
    serve = UploadEndpoint(access, "http/put_import_cloud_init", _import)
    return [XenServerRoute(CLOUD_INIT_PATH, serve, methods=["PUT"])]


async def _import(caller: TransferCaller, request: Request) -> None:
    """Handle PUT /import_cloud_init: attach a seed disk with the body's settings to the VM.

    The result of the request's task is the new disk's reference.
    """
    vm = vm_of(caller.pool, VmRef(ref_from_query(caller.pool, request, "VM", "vm")))
    sr, settings = _seed_sr(caller.pool, vm, request), await _read_settings(request)
    settings = with_parsed_keys(settings)
    validate_cloud_init(settings)
    async with caller.task(task_of_request(request)) as task:
        task.result = value_text(await _attach_seed_disk(caller, task, vm, settings, sr))


def _seed_sr(pool: Pool, vm: Vm, request: Request) -> str:
    """Return the SR for the seed disk.

    This is the SR in the request, else the SR of the VM's first disk, else the pool's default SR.
    Using the first disk's SR ensures that the seed disk does not restrict where the VM can run.
    """
    is_named = "sr_id" in request.query_params or "sr_uuid" in request.query_params
    disks = [] if is_named else disks_of(pool, vm)
    return str(vdi_in(pool, disks[0]).config.SR) if disks else sr_from_query(pool, request)


async def _read_settings(request: Request) -> CloudInit:
    """Parse the request's JSON body, or raise ImportFailed if it is too large or invalid."""
    if not 0 < content_length(request) <= _BODY_BYTES_MAX:
        raise ImportFailed(
            "send the cloud-init settings as JSON, with a Content-Length of at most "
            f"{format_size(_BODY_BYTES_MAX)}"
        )
    body = b"".join([piece async for piece in stream_body(request.receive)])
    try:
        return msgspec.json.decode(body, type=CloudInit)
    except msgspec.DecodeError as error:
        raise ImportFailed(f"the cloud-init settings are invalid: {error}") from error


async def _attach_seed_disk(
    caller: TransferCaller, task: ClientTask, vm: Vm, settings: CloudInit, sr: str
) -> str:
    """Create the cloud-init seed disk, attach it to the VM, and return its reference.

    Also sets the VM's cloud-init identity in `VM.platform`.
    """
    name, call, context = vm.config.name_label, caller.call, caller.new_context()
    login, seed = login_calls(caller.pool, vm, settings), seed_vbd(caller.pool, vm, settings)
    await task.begin(created_vdi(context))
    image = await seed_image_for(caller, caller.pool, vm, settings)
    file, label = StreamedFile("cidata.iso", len(image), as_stream(image)), seed_name(vm)
    vdi = await import_new_disk(caller, file, name=label, sr=sr, context=context, task=task)
    await call("VM.remove_from_platform", vm.ref, CLOUD_INIT)
    await call("VM.add_to_platform", vm.ref, CLOUD_INIT, cloud_identity(name, vm.uuid))
    for method, *values in login:
        await call(method, vm.ref, *values)
    await call("VBD.create", {**seed, "VM": vm.ref, "VDI": vdi})
    return vdi


def seed_name(vm: Vm) -> str:
    """Return the name of the VM's seed disk."""
    return vm.config.name_label + SEED_SUFFIX


async def seed_image_for(
    caller: TransferCaller, pool: Pool, vm: Vm, settings: CloudInit, *, former: bytes = b""
) -> bytes:
    """Return the content of the seed disk for a VM of `pool`, which may be the result of a trial.

    `former` is the content of a seed disk that the new one replaces, and inherits from.
    """
    host = host_name(vm.config.name_label, vm.uuid)
    # A VM of hardware version 1 keeps its DHCP identity, and thus its address.
    is_new = has_version_2_devices(vm.config.platform)
    mac, sources = first_mac(pool, vm), caller.access.sources
    salt = settings.password and sources.new_id()

    def build() -> bytes:
        complete, hashed = inherit_seed(settings, read_seed_image(former) if former else {})
        hashed = hash_guest_password(settings.password, salt) if settings.password else hashed
        files = seed_files(
            complete, vm.uuid, host, identifies_by_mac=is_new, mac=mac, password_hash=hashed
        )
        return build_seed_image(files)

    # The largest list of keys takes a quarter of a second to format.
    return await sources.compute(build)


def read_seed_image(image: bytes) -> dict[str, bytes]:
    """Return the files of a seed disk by name; none if it is no image of `build_seed_image`."""
    import pycdlib  # noqa: PLC0415 - a large module that most masters never need

    iso, files = pycdlib.PyCdlib(), {}
    damage = (struct.error, LookupError, ValueError, StopIteration)
    with suppress(pycdlib.pycdlibexception.PyCdlibException, *damage):
        iso.open_fp(io.BytesIO(image))
        for name in {*next(iso.walk(joliet_path="/"))[2]} & _FILE_NAMES:
            with iso.open_file_from_iso(joliet_path=f"/{name}") as file:
                files[name] = file.read(SEED_BYTES_MAX)
    return files


def build_seed_image(files: dict[str, bytes], label: str = VOLUME_LABEL) -> bytes:
    """Return an ISO image with this label that contains `files`, given by name."""
    import pycdlib  # noqa: PLC0415 - a large module that most masters never need

    iso, image = pycdlib.PyCdlib(), io.BytesIO()
    iso.new(interchange_level=3, vol_ident=label, joliet=3, rock_ridge="1.09")
    for number, (name, data) in enumerate(files.items()):
        iso.add_fp(
            io.BytesIO(data),
            len(data),
            f"/FILE{number}.;1",
            rr_name=name,
            joliet_path=f"/{name}",
        )
    iso.write_fp(image)
    iso.close()
    return image.getvalue()
