"""The certificates of all masters are watched, and their private keys stay private."""

from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

from pool_master.__main__ import _create_incoming_vms
from pool_master.config import MasterConfig
from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.election.registry import MasterEntry, MasterRegistry, ServedCertificate
from pool_master.shell.leader.certificate import announce_certificate, report_expiry
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.tls import POOL_CERTIFICATE_NAME, ApiTls, configured_certificates
from shared.alerts import catalog
from shared.process.background import in_background
from shared.protocol.certificate import HostCa
from shared.tls.certificates import CertificateFiles, ensure_certificate
from tests.support.facts import a_pool
from tests.support.spec import given
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords


def a_master(name: str, certificate: ServedCertificate | None = None) -> MasterEntry:
    return MasterEntry(name=name, address="", reads=1, certificate=certificate)


def a_writer() -> Writer:
    example = given(*a_pool())
    log = MemoryLog(MemoryRecords())
    return Writer(log, example.pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: example.now_us)


async def alerts(writer: Writer, leader: MasterEntry, *others: MasterEntry) -> list[str]:
    registry = MasterRegistry(Mock(), leader)
    registry.entries = {x.name: x for x in others}
    await report_expiry(writer, HostCa, registry)
    return [x.about for x in active_alerts(writer.pool, catalog.HOST_SERVER_CERTIFICATE_EXPIRING)]


async def test_only_the_renewal_on_its_own_master_resolves_an_alert() -> None:
    expiring = ServedCertificate(expires_at_us=0, warn_at_us=0)
    renewed = ServedCertificate(expires_at_us=2**55, warn_at_us=2**55)
    leader, expected = a_master("n2", renewed), ["n1/1970-01-01"]
    async with in_background((writer := a_writer()).run):
        assert await alerts(writer, leader, a_master("n1", expiring)) == expected, "a standby"
        assert await alerts(writer, a_master("n1", expiring), leader) == expected, "it leads"
        assert await alerts(writer, leader) == expected, "it has stopped"
        assert await alerts(writer, leader, a_master("n1")) == expected, "it starts"
        assert await alerts(writer, leader, a_master("n1", renewed)) == []


async def test_a_certificate_that_a_master_cannot_load_raises_an_alert(tmp_path: Path) -> None:
    default, own = (ensure_certificate(tmp_path / name, ["x"]) for name in ("default", "own"))
    key = own.key.rename(tmp_path / "misplaced")
    tls, registry = ApiTls(default, own), MasterRegistry(Mock(), a_master("n1"))
    assert tls.admin
    async with in_background((writer := a_writer()).run):
        await announce_certificate(tls, registry)
        assert await alerts(writer, registry.me) == ["n1/unusable"]
        key.rename(own.key)
        tls.admin.reload()
        await announce_certificate(tls, registry)
        assert await alerts(writer, registry.me) == []
    served = registry.me.certificate
    assert served
    assert timedelta(microseconds=served.expires_at_us - served.warn_at_us) == timedelta(days=30)


def test_get_ca_certificates_and_migration_tickets_have_no_private_key(tmp_path: Path) -> None:
    for name in (POOL_CERTIFICATE_NAME, "own.pem", "ca.pem"):
        files: CertificateFiles = ensure_certificate(tmp_path / f"{name}.d", ["x"])
        (tmp_path / name).write_text(files.key.read_text() + files.certificate.read_text())
    own, ca, calls = str(tmp_path / "own.pem"), str(tmp_path / "ca.pem"), Mock()
    config = Mock(MasterConfig, uses_tls=True, tls_certificate=own, tls_key=own, tls_ca_file=ca)
    _create_incoming_vms(config, configured_certificates(config)[0], Mock(), calls, Mock())
    published = calls.tickets.authority()
    assert published.count("BEGIN") == published.count("BEGIN CERTIFICATE") == 3
