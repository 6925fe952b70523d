"""The login credentials that distinguish the machine service from a person.

The service logs in with root's password, which administrators use too. It also sends the machine
secret in the `originator` parameter. Only the masters' machines have that secret, in a file that no
API method returns. A login without the right secret is recorded under the user's own name.
"""

from typing import Final, NamedTuple

# The file with the secret, in the directory of the master's NATS key.
MACHINE_SECRET_FILE: Final = "machine-secret"  # noqa: S105 - a file name
# The environment variable in which a job worker gets the secret.
MACHINE_SECRET_VARIABLE: Final = "VMPOOL_MACHINE_SECRET"  # noqa: S105 - a variable's name
MACHINE_ORIGINATOR: Final = "vmpool-machine"


class MachineLogin(NamedTuple):
    """The machine secret, and the ID of the queued job that the client runs, or ""."""

    secret: str
    job: str = ""

    @property
    def originator(self) -> str:
        """The `originator` parameter of `session.login_with_password`."""
        return f"{MACHINE_ORIGINATOR} {self.secret} {self.job}"


def parse_machine_login(originator: str) -> MachineLogin | None:
    """Return the claim in a login's `originator`, which is not yet verified; None if it has none."""
    words = originator.split(" ", 2)
    is_claim = words[0] == MACHINE_ORIGINATOR and len(words) > len(MachineLogin._fields)
    return MachineLogin(*words[1:]) if is_claim else None
