"""Login and two-factor authentication constants for masters and clients.

A XenAPI error has a fixed number of parameters, so the reason for a refused login is transmitted
only as a sentence. `decode_login_refusal` is its only reader in Python, and `loginRefusalOf` in the
web UI.
"""

import re
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

# A one-time code or a recovery code at the end of a text.
CODE_PATTERN: Final = re.compile(
    r"([0-9]{6}|[a-z2-7]{4}(-[a-z2-7]{4}){3})\Z", re.ASCII | re.IGNORECASE
)
# The reason in SESSION_AUTHENTICATION_FAILED when the user name or the password is wrong.
# Stored format: do not reword.
WRONG_PASSWORD: Final = "wrong user or password"  # noqa: S105 - not a password
# The reason in SESSION_AUTHENTICATION_FAILED when the password is correct but has no code.
# Stored format: do not reword.
CODE_REQUIRED: Final = (
    "a one-time code is required: append the code from your authenticator app to the password"
)
# The reason for every refusal of a user who must enrol first.
# Stored format: do not reword.
ENROLMENT_REQUIRED: Final = (
    "this pool requires a second factor: enrol with `vmpool totp enrol` or in the web UI"
)


class LoginRefusal(Enum):
    """The reasons for a refused login that clients handle specially."""

    WRONG_PASSWORD = auto()
    CODE_REQUIRED = auto()
    ENROLMENT_REQUIRED = auto()


_REFUSALS: Final = {
    WRONG_PASSWORD: LoginRefusal.WRONG_PASSWORD,
    CODE_REQUIRED: LoginRefusal.CODE_REQUIRED,
    ENROLMENT_REQUIRED: LoginRefusal.ENROLMENT_REQUIRED,
}


def decode_login_refusal(parameters: Sequence[str]) -> LoginRefusal | None:
    """Read the reason from an error's parameters, without its code. Return None for other errors."""
    return _REFUSALS.get(parameters[1]) if len(parameters) == 2 else None
