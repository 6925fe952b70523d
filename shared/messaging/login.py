"""NATS credentials from the configuration keys that the master and the agent have in common."""

from typing import Protocol

from shared.messaging.nats_bus import Credentials
from shared.tls.contexts import TlsSettings


class LoginSettings(Protocol):
    """The configuration keys for authenticating to NATS."""

    @property
    def nats_user(self) -> str: ...  # noqa: D102
    @property
    def nats_password(self) -> str: ...  # noqa: D102
    @property
    def nats_token(self) -> str: ...  # noqa: D102
    @property
    def nats_nkey_seed_file(self) -> str: ...  # noqa: D102
    @property
    def tls_ca_file(self) -> str: ...  # noqa: D102


def nats_credentials(settings: LoginSettings) -> Credentials:
    """Return the NATS credentials in a configuration.

    Raises:
        OSError: The CA certificate cannot be read.
    """
    return Credentials(
        user=settings.nats_user,
        password=settings.nats_password,
        token=settings.nats_token,
        nkey_seed_file=settings.nats_nkey_seed_file,
        tls=TlsSettings(authority=settings.tls_ca_file).client_context(),
    )
