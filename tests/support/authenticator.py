"""Enrols a second factor on the command line, as a user with an authenticator app does."""

import subprocess
from collections.abc import Mapping, Sequence

import pyotp

from pool_master.shell.sessions.totp import RECOVERY_CODES
from tests.support.cli import COMMAND_TIMEOUT_S


def enrol(
    vmpool: Sequence[str], environment: Mapping[str, str] | None = None
) -> tuple[pyotp.TOTP, list[str]]:
    """Run `totp enrol` after the words `vmpool`, and return the authenticator and recovery codes."""
    with subprocess.Popen(
        [*vmpool, "totp", "enrol"],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        secret = next(line for line in process.stdout if line.startswith("Secret: ")).split()[1]
        authenticator = pyotp.TOTP(secret)
        output, _ = process.communicate(f"{authenticator.now()}\n", timeout=COMMAND_TIMEOUT_S)
    assert process.returncode == 0
    return authenticator, output.split()[-RECOVERY_CODES:]
