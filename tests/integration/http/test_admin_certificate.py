"""An administrator's certificate is served beside the pool's own."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from starlette.applications import Starlette

from pool_master.config import MasterConfig
from pool_master.shell.process.tls import AdminCertificate, ApiTls, configured_certificates
from pool_master.shell.server.server import TcpListener, serve_http
from shared.tls.certificates import CertificateFiles, expiry_warning_period, is_signed_by
from tests.support.http import LIMITS, LOOPBACK
from tests.support.public_certificates import issue
from vmpool.client.connections import open_connection
from vmpool.client.settings import Target
from vmpool.machine.config.certificate_authority import Authority
from vmpool.machine.doctor.admin_certificate import check_admin_certificate

POOL, PUBLIC = Authority.create("pool"), Authority.create("public")
NAME = "pool.example.org"


@asynccontextmanager
async def serving(files: CertificateFiles) -> AsyncIterator[tuple[int, AdminCertificate]]:
    issue(POOL, files.key.with_name("api"), LOOPBACK)
    config = MasterConfig(
        tls="on",
        tls_certificate=str(files.certificate),
        tls_key=str(files.key),
        tls_ca_file=str(files.key.with_name("cacert.pem")),
    )
    default, admin = configured_certificates(config)
    assert default
    tls = ApiTls(default, admin)
    assert tls.admin
    listener = TcpListener(host=LOOPBACK, tls=tls.default, admin_certificate=tls.admin)
    async with serve_http(Starlette(), [listener], LIMITS) as server:
        yield server.port, tls.admin


async def served(port: int, name: str) -> bytes:
    context = ssl.create_default_context(cadata=POOL.certificate + PUBLIC.certificate)
    context.check_hostname = False
    _, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context, server_hostname=name)
    certificate = bytes(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
    writer.transport.abort()
    return certificate


@pytest.mark.parametrize(
    ("names", "requested", "is_public"),
    [
        ((NAME,), NAME.upper(), True),
        ((NAME,), LOOPBACK, False),
        ((NAME,), "n1", False),
        (("*.example.org",), NAME, True),
        (("*.example.org",), f"a.{NAME}", False),
        ((NAME, LOOPBACK), LOOPBACK, True),
    ],
)
async def test_a_client_gets_the_certificate_that_has_its_name(
    tmp_path: Path, names: tuple[str, ...], requested: str, is_public: bool
) -> None:
    async with serving(issue(PUBLIC, tmp_path / "web", *names)) as (port, _):
        assert is_signed_by(await served(port, requested), PUBLIC.certificate) == is_public


async def test_the_cli_needs_only_one_of_the_two_cas_at_the_same_address(tmp_path: Path) -> None:
    async with serving(issue(PUBLIC, tmp_path / "web", NAME, LOOPBACK)) as (port, _):
        for ca in (POOL, PUBLIC):
            target = Target(
                servers=(),
                user="",
                password="",
                ca_file="",
                is_insecure=False,
                authority=ca.certificate,
            )
            with closing(open_connection(target, f"https://{LOOPBACK}:{port}")) as connection:
                await asyncio.to_thread(connection.connect)


async def test_unusable_files_never_interrupt_the_service_and_doctor_reports_them(
    tmp_path: Path,
) -> None:
    files = issue(PUBLIC, tmp_path / "web", NAME)
    files.key.unlink()
    async with serving(files) as (port, admin):

        async def finding() -> str:
            return str(
                await asyncio.to_thread(
                    check_admin_certificate, files, (LOOPBACK, port), datetime.now(UTC)
                )
            )

        assert is_signed_by(await served(port, NAME), POOL.certificate)
        assert "cannot be used" in await finding()
        issue(PUBLIC, tmp_path / "web", NAME)
        assert "does not serve" in await finding()
        admin.reload()
        assert "'ok'" in await finding()

        before, renewed = await served(port, NAME), issue(PUBLIC, tmp_path / "new", NAME)
        renewed.certificate.rename(files.certificate)
        admin.reload()
        assert await served(port, NAME) == before
        renewed.key.rename(files.key)
        admin.reload()
        assert await served(port, NAME) == ssl.PEM_cert_to_DER_cert(files.certificate.read_text())


@pytest.mark.parametrize("days", [6, 45, 90])
def test_no_warning_precedes_the_regular_renewal_by_an_acme_client(days: int) -> None:
    now, lifetime = datetime.now(UTC), timedelta(days=days)
    assert timedelta(0) < expiry_warning_period(now, now + lifetime) < lifetime / 4
