"""Supplies one-time codes for the logins of one command.

A code is valid for one login, but many commands log in several times. A session that has used a
code is therefore reused, and is logged out only when the command ends.
"""

import getpass
import sys
from collections.abc import Callable, Iterable

from shared.xenapi.totp import CODE_PATTERN, LoginRefusal, decode_login_refusal
from vmpool.client.errors import ApiError, UsageError


class SecondFactor:
    """The one-time codes of one command, and the sessions that were opened with them.

    Attributes:
        sessions: The session references by (server URL, user).
        logouts: The functions that log out of these sessions.
    """

    def __init__(self, codes: Iterable[str] = ()) -> None:
        self._codes = list(codes)
        self.sessions: dict[tuple[str, str], str] = {}
        self.logouts: list[Callable[[], None]] = []

    def next_code(self, user: str) -> str:
        """Return the next code of the command line; if there is none, prompt for one.

        Raises:
            UsageError: the code is malformed, or standard input is not a terminal.
        """
        code = "".join((self._codes.pop(0) if self._codes else self._prompt(user)).split())
        # The pool would take a malformed code for a part of the password, and report that as wrong.
        if not CODE_PATTERN.fullmatch(code):
            raise UsageError(
                "the code is malformed: enter the six digits from your authenticator app, or a"
                " recovery code with its hyphens"
            )
        return code

    def _prompt(self, user: str) -> str:
        if sys.stdin is None or not sys.stdin.isatty():
            raise UsageError(
                f"{user} needs {'another' if self.sessions else 'a'} one-time code: add"
                " --otp CODE, or use an API token in scripts (`vmpool token create`)"
            )
        kind = "Next one-time code" if self.sessions else "One-time code"
        return getpass.getpass(f"{kind} or recovery code of {user}: ", stream=sys.stderr)

    def close(self) -> None:
        """Log out of all sessions."""
        while self.logouts:
            self.logouts.pop()()
        self.sessions.clear()


def needs_code(refusal: ApiError) -> bool:
    """Return whether a login error means that a one-time code must be appended to the password."""
    return decode_login_refusal(refusal.description[1:]) is LoginRefusal.CODE_REQUIRED
