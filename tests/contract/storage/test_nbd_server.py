"""NBD exports need their name, use TLS if possible, and end with their session."""

import asyncio
import shutil
import socket
import subprocess
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from host_agent.shell.storage.files import FileStorage
from host_agent.shell.transfers import nbd_server
from host_agent.shell.transfers.nbd_exports import nbd_exports
from host_agent.shell.transfers.nbd_server import NbdServer
from shared.images.options import ImageOptions
from shared.images.qemu_img import file_options
from shared.limits.quotas import NBD_EXPORTS
from shared.protocol.requests.nbd import ExportByNbd, NbdExported
from shared.protocol.storage import ExportDisk, StorageConfig
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from shared.xenapi.errors import OperationNotAllowed
from tests.contract.storage.transfers import read

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

CONTENT = b"snapshot".ljust(1 << 20, b"\0")
PLAIN = TlsSettings()


def image(folder: Path) -> Path:
    path = folder / "disk.raw"
    path.write_bytes(CONTENT)
    return path


async def found(path: Path) -> ImageOptions:
    return file_options(path, "raw")


async def test_an_export_needs_its_name_and_expires_unless_it_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, find = (
        NbdServer(listen="127.0.0.1", port=0, tls=PLAIN.server_context, accepts_plain=True),
        partial(found, image(tmp_path)),
    )
    port, name = await server.export(find, "session")
    assert await read(port, name, tmp_path / "copy") == ""
    assert (tmp_path / "copy").read_bytes() == CONTENT
    assert "not available" in await read(port, "other", tmp_path / "copy")

    monkeypatch.setattr(nbd_server, "NBD_EXPORTS", replace(NBD_EXPORTS, total_max=1))
    with pytest.raises(OperationNotAllowed):
        await server.export(find, "session")
    monkeypatch.setattr(nbd_server, "EXPORT_TTL_S", 0.0)
    server.renew(("another",))
    assert "not available" not in await read(port, name, tmp_path / "copy")
    server.renew(("session",))
    server.expire_exports()
    assert "refused" in await read(port, name, tmp_path / "copy")


async def test_a_host_with_a_certificate_sends_nothing_unencrypted(tmp_path: Path) -> None:
    files = ensure_certificate(tmp_path, ["127.0.0.1"])
    (tmp_path / "ca-cert.pem").write_bytes(files.certificate.read_bytes())
    tls = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    server = NbdServer(listen="127.0.0.1", port=0, tls=tls.server_context)
    port, name = await server.export(partial(found, image(tmp_path)), "session")
    try:
        assert "TLS negotiation required" in await read(port, name, tmp_path / "copy")
        assert await read(port, name, tmp_path / "copy", tls=tmp_path) == ""
        assert (tmp_path / "copy").read_bytes() == CONTENT
    finally:
        server.close()


async def test_a_snapshot_is_still_read_once_images_below_it_were_merged(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    config = StorageConfig(
        sr_uuid=str(uuid4()), type="file", device_config={"location": str(tmp_path)}
    )
    await FileStorage().attach(config, is_new=True)
    low, middle, top = (f"{uuid4()}.qcow2" for _ in range(3))

    def qemu_img(*words: str) -> None:
        subprocess.run(["qemu-img", *words], cwd=tmp_path, check=True, capture_output=True)

    qemu_img("convert", "-O", "qcow2", str(image(tmp_path)), low)
    for below, above in ((low, middle), (middle, top)):
        qemu_img("create", "-f", "qcow2", "-F", "qcow2", "-b", below, above)
    disk = ExportDisk(
        storage=config, location=top, format="qcow2", size=len(CONTENT), layers=(middle, low)
    )
    files = ensure_certificate(tmp_path_factory.mktemp("tls"), ["127.0.0.1"])
    tls = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    with nbd_exports(
        FileStorage(), listen="127.0.0.1", port=0, tls=tls, accepts_plain=True
    ) as exports:
        exported = await exports.handle(ExportByNbd(disk=disk, session="session"))
        assert isinstance(exported, NbdExported)
        qemu_img("commit", "-d", middle)
        qemu_img("rebase", "-u", "-F", "qcow2", "-b", low, top)
        (tmp_path / middle).unlink()
        assert await read(exported.port, exported.name, tmp_path / "copy") == ""
        # Clients that want a certificate get one all the same.
        (tmp_path / "ca-cert.pem").write_text(exported.certificate)
        assert await read(exported.port, exported.name, tmp_path / "copy", tls=tmp_path) == ""
    assert (tmp_path / "copy").read_bytes() == CONTENT


async def test_a_user_at_the_quota_loses_only_an_own_idle_export(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nbd_server, "NBD_EXPORTS", replace(NBD_EXPORTS, per_user_max=1))
    server = NbdServer(listen="127.0.0.1", port=0, tls=lambda: None, accepts_plain=True)
    find = partial(found, image(tmp_path))
    with closing(server):
        port, first = await server.export(find, "one", owner="eve")
        with pytest.raises(OperationNotAllowed, match="limit of 1 per user"):
            await server.export(find, "two", owner="eve")
        _, others = await server.export(find, "three", owner="bob")
        assert await read(port, first, tmp_path / "copy") == ""
        async with asyncio.timeout(30):
            while any(x.writers for x in server._exports.values()):  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.01)
        await server.export(find, "two", owner="eve")
        assert "not available" in await read(port, first, tmp_path / "copy")
        assert await read(port, others, tmp_path / "copy") == ""


async def test_an_export_that_cannot_listen_does_not_count_against_the_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nbd_server, "NBD_EXPORTS", replace(NBD_EXPORTS, per_user_max=1))
    find = partial(found, image(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        server = NbdServer(listen="127.0.0.1", port=occupant.getsockname()[1], tls=lambda: None)
        for _ in range(2):
            with pytest.raises(OSError, match="in use"):
                await server.export(find, "one", owner="eve")
