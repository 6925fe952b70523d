"""A package is installed only if it is signed by a key that root trusts."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from deploy.package.signing import SigningKey
from shared.untrusted.package_signature import (
    SIGNATURE,
    SignatureError,
    assert_signed,
    signature_member,
)
from tests.support.small_package import new_key, small_package

pytestmark = pytest.mark.skipif(
    not (shutil.which("gpg") and shutil.which("dpkg-deb")), reason="needs GnuPG and dpkg"
)


@pytest.fixture(scope="module")
def key() -> Iterator[SigningKey]:
    with new_key() as made:
        yield made


@pytest.fixture
def keys(key: SigningKey, tmp_path: Path) -> Path:
    """The folder with the keys that root has added."""
    folder = tmp_path / "keyrings"
    folder.mkdir()
    (folder / "vmpool-own.gpg").write_bytes(key.export_public_key())
    return folder


def test_a_package_is_accepted_only_with_a_trusted_key(
    key: SigningKey, keys: Path, tmp_path: Path
) -> None:
    package = small_package(tmp_path, "99.0", key=key)
    assert_signed(package, keys)

    (keys / "vmpool-own.gpg").rename(
        keys / "debian.gpg"
    )  # Whose packages are no updates of vmpool.
    with pytest.raises(SignatureError, match="a key that this machine does not trust"):
        assert_signed(package, keys)


def appended(content: bytes, name: str, more: bytes) -> bytes:
    return content + signature_member(more).replace(SIGNATURE.encode(), name.encode().ljust(10), 1)


CHANGES: dict[str, Callable[[bytes, bytes], bytes]] = {
    "its content is another": lambda signed, _: signed.replace(b"2.0\n", b"2.1\n", 1),
    "a second content comes before the signed one": lambda signed, unsigned: (
        unsigned + signed[len(b"!<arch>\n") :]
    ),
    "another content comes after the signature": lambda signed, _: appended(
        signed, "data.tar", b"x"
    ),
    "the signature is only named so": lambda _, unsigned: appended(unsigned, SIGNATURE, b"x" * 99),
    "apt and dpkg read its lengths differently": lambda signed, _: signed.replace(
        b"4         `", b"004       `", 1
    ),
    "it has none": lambda _, unsigned: unsigned,
    "it is cut off": lambda signed, _: signed[:-20],
    "it is none": lambda _, __: b"x" * 100,
    "it is empty": lambda _, __: b"",
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_package_that_was_changed_is_refused(
    change: str, key: SigningKey, keys: Path, tmp_path: Path
) -> None:
    package = small_package(tmp_path, "99.0")
    unsigned = package.read_bytes()
    key.sign(package)
    changed = CHANGES[change](package.read_bytes(), unsigned)
    assert changed != package.read_bytes()
    package.write_bytes(changed)
    with pytest.raises(SignatureError):
        assert_signed(package, keys)
