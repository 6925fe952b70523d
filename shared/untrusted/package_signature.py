"""Verifies that a Debian package is signed by a key that this machine trusts.

The signature is embedded in the package, in the format of debsigs and debsig-verify: a final
archive member, `_gpgorigin`, signs the concatenated content of all other members.

Safety: dpkg must unpack exactly the content that was signed. A package must therefore have the
members that `dpkg-deb -Zzstd` writes, in that order, and no others. The package is untrusted until
verified, so gpgv runs in the sandbox.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from shared.untrusted.sandbox import start_sandboxed

# The key of the package's builder, which the installed package provides.
BUNDLED_KEY: Final = Path("/usr/share/keyrings/vmpool-archive-keyring.gpg")
# The directory where root adds other trusted keys, such as that of vmpool's APT repository.
EXTRA_KEYS_DIRECTORY: Final = Path("/etc/apt/keyrings")
KEY_FILES: Final = "vmpool*.gpg"

SIGNATURE: Final = "_gpgorigin"
_SIGNED_MEMBERS: Final = ("debian-binary", "control.tar.zst", "data.tar.zst")
_MAGIC: Final = b"!<arch>\n"
_HEADER_BYTES: Final = 60
# Reject leading zeros, because apt reads 010 as 8 and dpkg reads it as 10.
_LENGTH: Final = re.compile(rb"([1-9][0-9]*) *`\n")
_SIGNATURE_BYTES_MAX: Final = 4096
_READ_BYTES: Final = 1 << 20
_GPGV_CPU_S_MAX: Final = 120
_STATUS: Final = re.compile(r"^\[GNUPG:\] ([A-Z]+SIG) (\w+)", re.MULTILINE)


class SignatureError(Exception):
    """A package has no trusted signature. The message is a predicate to follow the package's name."""


def assert_signed(package: Path, keys_directory: Path = EXTRA_KEYS_DIRECTORY) -> None:
    """Check that the package is signed by the bundled key or a key in `keys_directory`.

    Only the files in `keys_directory` that match `KEY_FILES` count. One good signature is enough if
    there are several. The check runs gpgv in the sandbox.

    Raises:
        SignatureError: The package is malformed, is not signed by a trusted key, or was modified
            after signing.
    """
    members = _members(package)
    if [name for name, _, _ in members] != [*_SIGNED_MEMBERS, SIGNATURE]:
        raise SignatureError("is not a complete, signed package as built by `make package`")
    keys = [key for key in (BUNDLED_KEY, *sorted(keys_directory.glob(KEY_FILES))) if key.exists()]
    # There may be several signatures, for example during a key rotation.
    statuses = dict(_STATUS.findall(_gpgv_status(package, members[-1], keys)))
    if "GOODSIG" in statuses:
        return
    if "BADSIG" in statuses:
        raise SignatureError("was modified after it was signed")
    if "ERRSIG" in statuses:
        raise SignatureError(
            f"is signed by {statuses['ERRSIG']}, a key that this machine does not trust"
        )
    raise SignatureError(
        f"has no valid signature: {' '.join(map(' '.join, statuses.items())) or 'none'}"
    )


def signed_content(package: Path) -> Iterator[bytes]:
    """Yield the signed bytes of a .deb in chunks: the content of all ar members but the signature.

    Nothing is yielded for a malformed package.
    """
    with package.open("rb") as file:
        for name, start, size in _members(package):
            if name == SIGNATURE:
                continue
            file.seek(start)
            for read in range(0, size, _READ_BYTES):
                yield file.read(min(_READ_BYTES, size - read))


def signature_member(signature: bytes) -> bytes:
    """Return the ar archive member that signs a package when it is appended."""
    header = f"{SIGNATURE:<16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(signature):<10}`\n"
    return header.encode() + signature + b"\n" * (len(signature) % 2)


def _members(package: Path) -> list[tuple[str, int, int]]:
    """Return the name, content offset and size of each ar member, or [] if malformed.

    An empty member, or more members than a signed package has, also counts as malformed.
    """
    found, end = list[tuple[str, int, int]](), package.stat().st_size
    with package.open("rb") as file:
        at = len(_MAGIC) if file.read(len(_MAGIC)) == _MAGIC else end
        while at < end and len(found) <= len(_SIGNED_MEMBERS):
            file.seek(at)
            header = file.read(_HEADER_BYTES)
            name, length = header[:16], _LENGTH.fullmatch(header[48:])
            if length is None:
                return []
            start, size = at + _HEADER_BYTES, int(length[1])
            found.append((name.decode(errors="replace").rstrip(" "), start, size))
            at = start + size + size % 2
    return found if at == end else []


def _gpgv_status(package: Path, signature: tuple[str, int, int], keys: list[Path]) -> str:
    """Verify the signature member with gpgv, and return its machine-readable status output.

    `signature` is an entry of `_members`, and `keys` are the trusted keyrings. gpgv runs in the
    sandbox and reads the signed content from a pipe. Its exit code is ignored.
    """
    _, start, size = signature
    with package.open("rb") as file:
        file.seek(start)
        content = file.read(min(size, _SIGNATURE_BYTES_MAX))
    read_fd, write_fd = os.pipe()
    with os.fdopen(write_fd, "wb") as pipe:  # The signature fits in the pipe buffer.
        pipe.write(content)
    argv = ["gpgv", "--status-fd=1", *(f"--keyring={key}" for key in keys)]
    argv += ["--enable-special-filenames", "--", f"-&{read_fd}", "-"]
    pipes: dict[str, Any] = {
        "stdin": subprocess.PIPE,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.DEVNULL,
    }
    try:
        process = start_sandboxed(
            argv, keys, cpu_s_max=_GPGV_CPU_S_MAX, pass_fds=(read_fd,), **pipes
        )
    finally:
        os.close(read_fd)
    with process:
        assert process.stdin is not None
        assert process.stdout is not None
        # gpgv exits early for an unknown key.
        with suppress(BrokenPipeError), process.stdin as stdin:
            for chunk in signed_content(package):
                stdin.write(chunk)
        return process.stdout.read().decode(errors="replace")
