"""The proof that a client is root on a master's machine.

Root's password does not show where a client runs, and neither does its address. The machine service
and root's CLI therefore also send the machine secret, in the `originator` parameter of their login.
Only root on a master's machine can read that secret. The master itself does not run as root, and
has only its digest.

A user of the password file who sends the secret needs no second factor. The machine service is also
recorded under its own name. A login with a wrong secret is treated like one without.

The secret replaces no password, and skips the rate limit, so a local user cannot lock root out. The
CLI sends it only to the servers in the `vmpool.json` that names it and to their leader, and never
with `--insecure`. The Unix socket and the simulator need neither a password nor a code. Another
pool needs a token, or the role `replicator`.

Until root has enrolled, its password is enough to enroll. `sudo vmpool totp reset` needs only the
log. A master that `vmpool pool` has not set up has no secret, and needs `unix_socket` for that.

See docs/design/access-control.md#users.
"""

from typing import Final, NamedTuple

# The files with the secret and with its digest, in the directory of the master's NATS key.
MACHINE_SECRET_FILE: Final = "machine-secret"  # noqa: S105 - a file name
MACHINE_DIGEST_FILE: Final = f"{MACHINE_SECRET_FILE}.sha256"
# The environment variable in which a job worker gets the secret.
MACHINE_SECRET_VARIABLE: Final = "VMPOOL_MACHINE_SECRET"  # noqa: S105 - a variable's name
MACHINE_ORIGINATOR: Final = "vmpool-machine"
ROOT_ORIGINATOR: Final = "vmpool-root"


class MachineLogin(NamedTuple):
    """The machine secret, and the ID of the queued job that the client runs, or "".

    `is_service` is false for a command that root has entered.
    """

    secret: str
    job: str = ""
    is_service: bool = True

    @property
    def client(self) -> str:
        """The originator without the secret."""
        return MACHINE_ORIGINATOR if self.is_service else ROOT_ORIGINATOR

    @property
    def originator(self) -> str:
        """The `originator` parameter of `session.login_with_password`."""
        return f"{self.client} {self.secret} {self.job}"

    @property
    def digest(self) -> bytes:
        """The SHA-256 digest of the secret in hexadecimal, or b"" if there is no secret."""
        from hashlib import sha256  # noqa: PLC0415 - the CLI must start quickly

        digest = sha256(self.secret.encode("utf-8", "replace")).hexdigest()
        return digest.encode() if self.secret else b""


def parse_machine_login(originator: str) -> MachineLogin | None:
    """Return the claim in a login's `originator`, which is not yet verified; None if it has none."""
    match originator.split(" ", 2):
        case [client, secret, job] if client in {MACHINE_ORIGINATOR, ROOT_ORIGINATOR}:
            return MachineLogin(secret, job, is_service=client == MACHINE_ORIGINATOR)
        case _:
            return None
