"""Generated certificates satisfy the strictest clients; custom certificates work too."""

import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest

from shared.tls.certificates import ensure_certificate, missing_extensions_in_pem
from shared.tls.contexts import TlsSettings
from shared.tls.trust import api_client_context, explain_verification_error
from tests.support.legacy_certificates import legacy_authority, sign_legacy_certificate
from tests.support.tls import NAMES, OWN, connect, written
from vmpool.machine.config.certificate_authority import Authority, public_key_of
from vmpool.machine.doctor.examination import check_certificate


def test_strict_clients_and_servers_accept_the_certificates_of_a_pool(tmp_path: Path) -> None:
    """As Python 3.13 checks them, whatever this one does; also with a list of revoked ones."""
    authority = Authority.create("lab")
    tls = written(tmp_path, authority, authority.sign(NAMES, public_key_of(OWN.tls)))
    (tmp_path / "cacrl.pem").write_text(authority.sign_crl([7]))
    server, client = (
        tls.mutual_context(ssl.Purpose.CLIENT_AUTH),
        tls.mutual_context(ssl.Purpose.SERVER_AUTH),
    )
    assert server
    assert client
    connect(server, client)


def test_strict_clients_accept_a_self_signed_service_certificate(tmp_path: Path) -> None:
    files = ensure_certificate(tmp_path, NAMES)
    server = TlsSettings(certificate=str(files.certificate), key=str(files.key)).server_context()
    assert server
    connect(server, ssl.create_default_context(cafile=files.certificate))
    assert missing_extensions_in_pem(files.certificate.read_bytes()) == ""


def test_a_certificate_that_strict_clients_refuse_is_found_and_explained(tmp_path: Path) -> None:
    before = legacy_authority()
    old = sign_legacy_certificate(before, NAMES, public_key_of(OWN.tls))
    tls = written(tmp_path, before, old)
    server, client = tls.server_context(), tls.client_context()
    assert server
    assert client
    with pytest.raises(ssl.SSLCertVerificationError) as refused:
        connect(server, client)
    assert "reissue the certificate" in explain_verification_error(refused.value)
    (found, _) = check_certificate(tls.certificate, datetime.now(UTC))
    assert (found.level, "an authority key identifier" in found.text) == ("error", True)


def test_pool_clients_also_trust_the_system_cas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    company, pool = Authority.create("company"), Authority.create("lab")
    server = written(
        tmp_path, company, company.sign(NAMES, public_key_of(OWN.tls))
    ).server_context()
    assert server
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(server, api_client_context(text=pool.certificate))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca"))
    connect(server, api_client_context(text=pool.certificate))
