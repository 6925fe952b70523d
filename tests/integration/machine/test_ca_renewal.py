"""The CA certificate is renewed with the same key, and TLS works before and after the old one
expires.
"""

import asyncio
import dataclasses
import ssl
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from msgspec.structs import replace
from starlette.applications import Starlette

from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.shell.election.registry import MasterEntry, MasterRegistry
from pool_master.shell.leader.certificate import report_expiry
from pool_master.shell.log.writer import Writer
from pool_master.shell.server.authority import authority_route
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import TcpListener, serve_http
from shared.protocol.authorities import validate_authority
from shared.protocol.certificate import HostCa
from shared.tls.certificates import ensure_certificate, key_fingerprint, renew_self_signed
from shared.tls.contexts import CRL_NAME, TlsSettings
from tests.integration.http.group_roles import a_pool
from tests.support.service_keys import signed_keys, with_certificate
from tests.support.tls import NAMES, OWN, connect, written
from vmpool.client.connections import open_connection
from vmpool.client.settings import Target
from vmpool.machine import service
from vmpool.machine.config.certificate_authority import (
    Authority,
    is_valid_at,
    public_key_of,
    revoked_serials,
    serial_of,
)
from vmpool.machine.config.machine_files import (
    CA_FILE,
    CERTIFICATE,
    KEY,
    Identity,
    machine_files,
    write_private,
)
from vmpool.machine.config.plan import (
    Machine,
    Plan,
    admit,
    merge,
    new_plan,
    public_view,
    revoke,
    with_renewed_authority,
    with_revocations,
)
from vmpool.machine.config.renewal import SETTLE_PERIOD_S, CertificateRenewal
from vmpool.machine.config.service_keys import Service
from vmpool.machine.doctor.examination import check_ca_certificate
from vmpool.machine.joining import client
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import make_app
from vmpool.machine.system.services import SystemdServices
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

LOOPBACK = "127.0.0.1"
YEAR = timedelta(days=365)
NOW = datetime.now(UTC)


def plan_of_age(years: float) -> Plan:
    """Return the plan of a pool that was created long ago, and has never renewed its CA."""
    authority = Authority.create("lab", now=NOW - years * YEAR)
    return with_revocations(replace(new_plan("lab", 1), authority=authority, revocations=""))


def install(root: Path, plan: Plan, machine: Machine, identity: Identity) -> ssl.SSLContext:
    """Write a machine's files below `root`, and return the context for its servers."""
    for path, content in machine_files(
        plan, machine, identity, signed_keys(plan, machine, identity)
    ).items():
        write_private(root / path, content)
    context = TlsSettings(certificate=str(root / CERTIFICATE), key=str(root / KEY)).server_context()
    assert context
    return context


def new_machine(name: str, address: str) -> tuple[Machine, Identity]:
    identity = Identity.new()
    keys = identity.host.public, identity.master.public
    return Machine(name=name, address=address, host_key=keys[0], master_key=keys[1]), identity


def mutual(tls: TlsSettings) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    server, peer = (
        tls.mutual_context(ssl.Purpose.CLIENT_AUTH),
        tls.mutual_context(ssl.Purpose.SERVER_AUTH),
    )
    assert server
    assert peer
    return server, peer


def test_machines_with_the_old_and_the_new_certificate_trust_each_other(tmp_path: Path) -> None:
    young, old = plan_of_age(4), plan_of_age(6)
    assert with_renewed_authority(young, NOW) == young
    # The start of the validity does not depend on the clock of the master that renews.
    new = with_renewed_authority(old, NOW + 30 * YEAR)
    assert new.authority.expires_at > old.authority.expires_at
    assert new.authority.fingerprint == old.authority.fingerprint
    contexts = []
    for name, plan in (("old", old), ("new", new)):
        (tmp_path / name).mkdir()
        (tmp_path / name / CRL_NAME).write_text(plan.revocations)
        leaf = plan.authority.sign(NAMES, public_key_of(OWN.tls))
        contexts.append(mutual(written(tmp_path / name, plan.authority, leaf)))
        validate_authority(HostCa(certificate=plan.authority.certificate, revoked=plan.revocations))
    connect(contexts[0][0], contexts[1][1])
    connect(contexts[1][0], contexts[0][1])


async def test_running_services_outlive_the_old_certificate_and_revocation_list(
    tmp_path: Path,
) -> None:
    machine, _ = new_machine("n1", LOOPBACK)
    old = admit(plan_of_age(10.1), machine)
    leaf = old.authority.sign(NAMES, public_key_of(OWN.tls))
    assert is_valid_at(leaf, NOW + 0.9 * YEAR)
    tls = written(tmp_path, old.authority, leaf)
    (tmp_path / CRL_NAME).write_text(old.revocations)
    (server, peer), plain_server, plain = mutual(tls), tls.server_context(), tls.client_context()
    assert plain_server
    assert plain
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        connect(plain_server, plain)
    following = asyncio.create_task(tls.reload_on_change(server, peer, poll_interval_s=0.0))

    async def distribute(plan: Plan) -> None:
        # Fixed delay: the files need a different mtime.
        await asyncio.sleep(0.02)
        written(tmp_path, plan.authority, leaf)
        (tmp_path / CRL_NAME).write_text(plan.revocations)
        for _ in range(3):
            await asyncio.sleep(0)

    new = with_renewed_authority(old, NOW)
    await distribute(new)
    connect(plain_server, plain)
    connect(server, peer)
    await distribute(revoke(with_certificate(new, machine, serial_of(leaf)), machine))
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
        connect(server, peer)
    following.cancel()


def test_masters_that_renew_and_revoke_concurrently_agree() -> None:
    machine, _ = new_machine("n1", LOOPBACK)
    old = with_certificate(admit(plan_of_age(6), machine), machine, 7)
    one, other = (with_renewed_authority(old, NOW) for _ in range(2))
    assert merge(one, other) == merge(other, one)
    for merged in (merge(revoke(old, machine), one), merge(one, revoke(old, machine))):
        assert merged.authority == one.authority
        assert revoked_serials(merged.revocations) == {7}
        crl = x509.load_pem_x509_crl(merged.revocations.encode())
        assert crl.next_update_utc == one.authority.expires_at


def test_only_the_key_of_the_ca_can_renew_its_certificate() -> None:
    ours, theirs = plan_of_age(6).authority, Authority.create("lab")
    held = x509.load_pem_x509_certificate(ours.certificate.encode())
    key = load_pem_private_key(theirs.key.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    same_name = renew_self_signed(held, key, now=NOW).public_bytes(Encoding.PEM).decode()
    builder = x509.CertificateBuilder(held.subject, held.subject, held.public_key(), 1)
    builder = builder.not_valid_before(NOW).not_valid_after(NOW + 20 * YEAR)
    same_key = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
    leaf = ours.sign(NAMES, public_key_of(OWN.tls), now=NOW + 20 * YEAR)
    for forged in (theirs.certificate, same_name, same_key, leaf, "", "text"):
        assert ours.with_renewal(forged) == ours


async def test_a_pool_that_was_off_until_its_ca_expired_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (master, masters_keys), (host, hosts_keys) = (
        new_machine("n1", LOOPBACK),
        new_machine("n2", "10.0.0.2"),
    )
    old = admit(admit(plan_of_age(11), master), host)
    tls = install(tmp_path / "n1", old, master, masters_keys)
    install(tmp_path / "n2", old, host, hosts_keys)
    (tmp_path / "n2" / CERTIFICATE).unlink()

    def renew(machine: Machine, identity: Identity) -> tuple[Plan, str]:
        monkeypatch.setattr(service, "ROOT", tmp_path / machine.name)
        store = PlanStore(tmp_path / machine.name)
        member = service.Member(store, identity, SystemdServices())
        with closing(member._connections):
            plan, keys = member._renew(store.read(), machine)
        return plan, keys[Service.AGENT].certificate

    new, _ = renew(master, masters_keys)
    assert new.authority.expires_at > NOW + 9 * YEAR
    app = make_app(PlanStore(tmp_path / "n1"), tmp_path)
    async with serve_http(app, [TcpListener(host=LOOPBACK, tls=tls)], HttpLimits()) as server:
        monkeypatch.setattr(client, "PORT", server.port)
        received, certificate = await asyncio.to_thread(renew, host, hosts_keys)
    assert received.authority == Authority(new.authority.certificate)
    assert is_valid_at(certificate, NOW)
    outdated = PlanStore(tmp_path / "n2").merge_from_master(public_view(old, host))
    assert (outdated.authority, outdated.revocations) == (received.authority, new.revocations)


@pytest.mark.parametrize("stored_in", ["file", "site account"])
async def test_a_client_with_an_expired_ca_certificate_downloads_the_renewal(
    tmp_path: Path, stored_in: str
) -> None:
    machine, identity = new_machine("n1", LOOPBACK)
    old = admit(plan_of_age(11), machine)
    tls, offered = install(tmp_path, old, machine, identity), [Authority.create("lab").certificate]
    target = Target(servers=(), user="", password="", ca_file="", is_insecure=False)
    if stored_in == "file":
        target = dataclasses.replace(target, ca_file=str(tmp_path / CA_FILE))
    else:
        target = dataclasses.replace(target, authority=old.authority.certificate)

    def get(port: int) -> bytes:
        with closing(open_connection(target, f"https://{LOOPBACK}:{port}")) as connection:
            connection.request("GET", "/authority")
            return connection.getresponse().read()

    app = Starlette(routes=[authority_route(lambda: "".join(offered))])
    async with serve_http(app, [TcpListener(host=LOOPBACK, tls=tls)], HttpLimits()) as server:
        with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
            await asyncio.to_thread(get, server.port)
        offered += [old.authority.renew_if_due(NOW).certificate, old.authority.key]
        assert b"PRIVATE" not in await asyncio.to_thread(get, server.port)
        offered.clear()  # Like the transfer port of a host.
        await asyncio.to_thread(get, server.port)


def test_a_wrong_clock_does_not_replace_a_valid_certificate() -> None:
    start, uptime, error = time.time(), 0.0, 0.0
    renewal = CertificateRenewal(lambda: start + uptime + error, lambda: uptime)
    authority = Authority.create("lab", now=NOW + 3 * YEAR)
    assert is_valid_at(authority.certificate, NOW)
    error = 20 * YEAR.total_seconds()
    for uptime in (1.0, 5.0):
        assert renewal.now().timestamp() == pytest.approx(start + uptime, abs=1)

    error = 0.0
    current = authority.sign(NAMES, public_key_of(OWN.tls))
    early = authority.sign(NAMES, public_key_of(OWN.tls), now=NOW + timedelta(days=30))
    assert renewal.select_replacement(early, current=current) == ""
    assert not renewal.may_request

    error = timedelta(days=30).total_seconds()
    assert renewal.select_replacement("", current=current) == ""
    uptime += SETTLE_PERIOD_S
    assert renewal.select_replacement("", current=current) == early


def test_a_self_signed_certificate_is_renewed_with_its_key(tmp_path: Path) -> None:
    files = ensure_certificate(tmp_path, NAMES)
    first = files.certificate.read_bytes()
    assert ensure_certificate(tmp_path, NAMES).certificate.read_bytes() == first
    held, key = x509.load_pem_x509_certificate(first), files.key.read_bytes()
    private = load_pem_private_key(key, None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    expired = renew_self_signed(held, private, now=NOW - 11 * YEAR)
    files.certificate.write_bytes(expired.public_bytes(Encoding.PEM))

    renewed = ensure_certificate(tmp_path, NAMES).certificate.read_text()

    assert key_fingerprint(x509.load_pem_x509_certificate(renewed.encode())) == key_fingerprint(
        held
    )
    server = TlsSettings(certificate=str(files.certificate), key=str(files.key)).server_context()
    assert server
    connect(server, ssl.create_default_context(cadata=renewed))


@pytest.mark.parametrize(("years", "is_reported"), [(6, False), (9.5, True)])
async def test_a_ca_that_was_not_renewed_is_reported(
    tmp_path: Path, years: float, *, is_reported: bool
) -> None:
    pem = plan_of_age(years).authority.certificate
    (tmp_path / "ca").write_text(pem)
    assert [x.level for x in check_ca_certificate(str(tmp_path / "ca"), NOW)] == [
        "error"
    ] * is_reported

    log = MemoryLog(MemoryRecords([]))
    writer = Writer(
        log, a_pool().pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: time.time_ns() // 1_000
    )
    writing = asyncio.create_task(writer.run())
    registry = MasterRegistry(Mock(), MasterEntry(name="n1", address="", reads=1))
    for _ in range(2):
        await report_expiry(writer, lambda: HostCa(certificate=pem), registry)
    assert [alert.name for alert in writer.pool.alerts.values()] == [
        "POOL_CA_CERTIFICATE_EXPIRING"
    ] * is_reported
    writing.cancel()
    await asyncio.gather(writing, return_exceptions=True)
