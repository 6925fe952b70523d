"""A certificate and its key are used as authorities deliver them, or the error names the cause."""

import ssl
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pool_master.shell.process.tls import AdminCertificate
from shared.tls.certificates import CertificateFiles
from shared.tls.key_pairs import load_key_pair, read_chain
from vmpool.machine.doctor.admin_certificate import check_admin_certificate

FILES = r"""
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -keyout root.key -out root -subj /CN=root
$new -keyout ca.key -out ca -subj /CN=ca -CA root -CAkey root.key
$new -keyout key -out leaf -subj /CN=leaf -CA ca -CAkey ca.key
cat leaf ca root > chain; cat root ca leaf > reversed; cat leaf root ca ca > shuffled
for x in chain key; do (printf '\357\273\277'; sed 's/$/\r/' $x) > $x.windows; done
iconv -t utf-16 chain > utf16; head -c -200 chain > cut
openssl pkcs12 -export -in chain -inkey key -out pfx -passout pass:
openssl pkcs12 -in pfx -passin pass: -nodes -out bag
openssl crl2pkcs7 -nocrl -certfile chain -out p7b
openssl x509 -in leaf -outform der -out der
openssl pkey -in key -aes256 -passout pass:x -out locked
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("certificates")
    subprocess.run(["bash", "-ec", FILES], cwd=place, check=True, capture_output=True)
    return place


@pytest.mark.parametrize(
    ("chain", "key"),
    [("reversed", "key"), ("shuffled", "key"), ("chain.windows", "key.windows"), ("bag", "bag")],
)
def test_the_order_and_the_line_ends_make_no_difference(folder: Path, chain: str, key: str) -> None:
    load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), folder / chain, folder / key)
    subjects = [each.subject.rfc4514_string() for each in read_chain(folder / chain)]
    assert subjects == ["CN=leaf", "CN=ca", "CN=root"]


@pytest.mark.parametrize(
    ("chain", "key", "cause"),
    [
        ("der", "key", "not PEM.*-inform der.*/der'"),
        ("pfx", "pfx", "not PEM.*pkcs12"),
        ("p7b", "key", "no certificate in PEM.*pkcs7"),
        ("utf16", "key", "not UTF-16"),
        ("cut", "key", "incomplete"),
        ("chain", "chain", "no private key"),
        ("chain", "locked", "passphrase.*/locked'"),
        ("chain", "ca.key", "not the key of"),
    ],
)
def test_an_unusable_file_is_explained(folder: Path, chain: str, key: str, cause: str) -> None:
    with pytest.raises(OSError, match=cause):
        load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), folder / chain, folder / key)


def test_a_certificate_with_only_a_common_name_is_served_and_reported(folder: Path) -> None:
    files = CertificateFiles(certificate=folder / "reversed", key=folder / "key")
    assert AdminCertificate(files, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).has_name("leaf")
    finding = check_admin_certificate(files, ("127.0.0.1", 0), datetime.now(UTC))
    assert "alternative" in str(finding).lower()
