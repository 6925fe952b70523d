"""Signs packages and repositories with GnuPG.

    python -m deploy.package.signing key            prints the public key
    python -m deploy.package.signing sign FILE...   signs packages

The environment variable SIGNING_KEY selects the key. It is either a file with a secret key, or the
ID of a key in the user's GnuPG keyring. The default is a dedicated key of the user, which is
generated on first use.
"""

import fcntl
import getpass
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shared.process.files import fsync_directory
from shared.untrusted.package_signature import signature_member, signed_content

SIGNING_KEY: Final = "SIGNING_KEY"
GPG_TIMEOUT_S: Final = 600  # The user may have to type a passphrase.


@dataclass(frozen=True, slots=True)
class SigningKey:
    """A secret key in the GnuPG home directory `home`.

    `name` is the key's ID, or "" if it is the only key there.
    """

    home: Path
    name: str = ""

    def export_public_key(self) -> bytes:
        """Return the public key, in the binary format that apt and gpgv read."""
        return self.gpg("--export", *([self.name] if self.name else []))

    def sign(self, package: Path) -> None:
        """Append a signature to an unsigned Debian package."""
        signature = self.signature(signed_content(package))
        with package.open("ab") as file:
            file.write(signature_member(signature))

    def signature(self, content: Iterable[bytes], mode: str = "--detach-sign") -> bytes:
        """Sign `content`, and return the output of gpg: by default a detached signature.

        Args:
            mode: the gpg option that selects the kind of signature, such as "--clearsign".
        """
        key_option = [f"--local-user={self.name}"] if self.name else []
        return self.gpg(*key_option, mode, content=b"".join(content))

    def has_signed(self, file: Path) -> bool:
        """Return whether FILE.gpg is a valid signature of `file` by this key."""
        with tempfile.NamedTemporaryFile() as keyring:
            Path(keyring.name).write_bytes(self.export_public_key())
            argv = ["gpgv", f"--keyring={keyring.name}", f"{file}.gpg", str(file)]
            return subprocess.run(argv, capture_output=True, check=False).returncode == 0

    def gpg(self, *arguments: str, content: bytes = b"") -> bytes:
        """Run gpg in this key's home directory with `content` as input, and return its output.

        Raises:
            SystemExit: gpg failed, or an export returned no key. gpg prints its errors to stderr.
        """
        done = subprocess.run(
            ["gpg", "--batch", "--quiet", *arguments],
            input=content,
            stdout=subprocess.PIPE,
            env={**os.environ, "GNUPGHOME": str(self.home)},
            check=False,
            timeout=GPG_TIMEOUT_S,
        )
        if done.returncode or not (done.stdout or "--export" not in arguments):
            raise SystemExit(f"signing: GnuPG cannot find or use the key {self.name or self.home}")
        return done.stdout


@contextmanager
def signing_key(name: str) -> Iterator[SigningKey]:
    """Yield the signing key that `name` selects.

    Args:
        name: a file with a secret key, the ID of a key in the user's keyring, or "" for the user's
            default vmpool key, which is generated if necessary.
    """
    if name and not Path(name).is_file():
        gnupg_home = os.environ.get("GNUPGHOME") or Path.home() / ".gnupg"
        yield SigningKey(Path(gnupg_home), name)
        return
    # Ignore TMPDIR, because gpg-agent creates a socket here, whose path must be short.
    with tempfile.TemporaryDirectory(prefix="vmpool-", dir="/tmp") as directory:
        key = SigningKey(Path(directory) if name else default_key_home())
        if not key.home.exists():
            _generate_key(key.home)
        with _using_agent(key.home):
            if name:
                key.gpg("--import", name)
            yield key


def _generate_key(home: Path) -> None:
    """Create the directory `home` with a new key, atomically and durably.

    Machines accept updates only with this key. If a concurrent build has created it, that key stays.
    """
    home.parent.mkdir(parents=True, exist_ok=True)
    user_id = f"vmpool packages of {getpass.getuser()} at {socket.gethostname()}"
    with tempfile.TemporaryDirectory(prefix="", dir=home.parent) as directory:
        draft = SigningKey(Path(directory))
        with _using_agent(draft.home):
            draft.gpg(
                "--passphrase", "", "--quick-generate-key", user_id, "ed25519", "sign", "never"
            )
        subprocess.run(["sync", "--file-system", directory], check=True)
        try:
            draft.home.rename(home)
        except OSError:
            if not home.exists():
                raise
    fsync_directory(home.parent)


@contextmanager
def _using_agent(home: Path) -> Iterator[None]:
    """Stop the gpg-agent of `home` after the block, unless a concurrent build still uses it."""
    descriptor = os.open(home, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        yield
    finally:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            argv = ["gpgconf", "--homedir", str(home), "--kill", "all"]
            subprocess.run(argv, check=False, timeout=GPG_TIMEOUT_S)
        os.close(descriptor)


def default_key_home() -> Path:
    """Return the GnuPG home directory of the user's default vmpool key."""
    data = os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share"
    return Path(data) / "vmpool/signing-key"


def main(command: str, *files: str) -> None:
    """Print the public key if `command` is "key", and sign the packages in `files`."""
    with signing_key(os.environ.get(SIGNING_KEY, "")) as key:
        if command == "key":
            sys.stdout.buffer.write(key.export_public_key())
        for file in files:
            key.sign(Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
