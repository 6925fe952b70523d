"""Login and two-factor authentication constants for masters and clients.

A wrong user name or password is refused with XenAPI's two parameters, the user and a text. Every
other refusal has a `LoginRefusal` as its third parameter, on which clients decide.
"""

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import Final

# A one-time code or a recovery code at the end of a text.
CODE_PATTERN: Final = re.compile(
    r"([0-9]{6}|[a-z2-7]{4}(-[a-z2-7]{4}){3})\Z", re.ASCII | re.IGNORECASE
)


class LoginRefusal(StrEnum):
    """Why a login is refused, other than for a wrong user name or password."""

    CODE_REQUIRED = "code_required"
    ENROLMENT_REQUIRED = "enrolment_required"
    OTHER = "other"


def decode_login_refusal(parameters: Sequence[str]) -> LoginRefusal | None:
    """Return the refusal among an error's parameters, without its code; None if there is none."""
    return next((x for x in LoginRefusal if [*parameters[2:]] == [x]), None)
