"""The format of a master's password file, which the master, the CLI and the machine service read.

A line `user:role:password` defines a user. Every other line that is not blank is a candidate for
the password of the default user, usually root. A single candidate is that password. Of several,
comments and lines with two colons are ignored, and exactly one must remain. Otherwise the default
user has no password, because a wrong guess would make a public text a pool-admin's password.

No content is an error, and descriptions contain only line numbers: any line may be a password.
The `vmpool` command imports this module, so it must stay cheap to load.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from shared.process.text_files import read_small_file
from shared.xenapi.role import Role

FILE_BYTES_MAX: Final = 1 << 20
LINES_LISTED_MAX: Final = 10
# Bytes that are not UTF-8, and the NUL bytes of UTF-16.
_NOT_TEXT: Final = re.compile("[\0\udc80-\udcff]")
_ROLES: Final = frozenset(Role)


@dataclass(frozen=True, slots=True, kw_only=True)
class PasswordFile:
    """The meaning of a password file. Lines are numbered from 1.

    Attributes:
        default_user: the owner of a password that has no user name.
        accounts: the role and the password of each user.
        ignored: the lines that grant nothing, except for empty ones.
        undecodable: those of them that are not UTF-8 text.
        is_ambiguous: the file has candidates for the default user's password, but none applies.
        doubtful: the line of that password if it looks like a comment or a user, otherwise 0.
    """

    default_user: str
    accounts: dict[str, tuple[Role, str]] = field(repr=False)
    ignored: tuple[int, ...]
    undecodable: tuple[int, ...]
    is_ambiguous: bool
    doubtful: int

    def password_of(self, user: str) -> str | None:
        """Return a user's password, or None if the file has none."""
        return self.accounts[user][1] if user in self.accounts else None

    @property
    def problem(self) -> str:
        """A clause that names the ignored lines and the consequence, or "" if there are none."""
        if not self.ignored:
            return ""
        text = f"{_name_lines(self.ignored)} ignored"
        if self.undecodable:
            text += f" ({_name_lines(self.undecodable)} not UTF-8 text)"
        if self.is_ambiguous:
            text += f", and {self.default_user} cannot log in, because its password is ambiguous"
        return text

    @property
    def advice(self) -> str:
        """The instruction that repairs the file."""
        return (
            f"save the file as UTF-8, with one line for the password of {self.default_user} and "
            f"otherwise only lines of the form USER:ROLE:PASSWORD (roles: {', '.join(Role)})"
        )


def read_password_file(default_user: str, file: Path) -> PasswordFile:
    """Read a password file.

    Raises:
        OSError: the file cannot be read, or is too large.
    """
    return parse_password_file(default_user, read_small_file(file, FILE_BYTES_MAX))


def parse_password_file(default_user: str, content: bytes) -> PasswordFile:
    """Interpret the content of a password file. Of several lines for one user, the last applies."""
    text = content.decode("utf-8-sig", "surrogateescape")
    lines = {number: line for number, line in enumerate(text.splitlines(), 1) if line}
    undecodable = {number for number, line in lines.items() if _NOT_TEXT.search(line)}
    used, accounts, candidates = dict[str, int](), dict[str, tuple[Role, str]](), list[int]()
    for number, line in lines.items():
        user, *rest = line.split(":", 2)
        if len(rest) < 2 or rest[0] not in _ROLES:
            candidates += [number] if line.strip() else []
        elif not _is_comment(line) and number not in undecodable:
            used[user], accounts[user] = number, (Role(rest[0]), rest[1])
    remaining = [x for x in candidates if not _is_comment(lines[x]) and lines[x].count(":") < 2]
    chosen = candidates if len(candidates) == 1 else remaining
    doubtful = 0
    if default_user not in accounts and len(chosen) == 1 and chosen[0] not in undecodable:
        used[default_user], accounts[default_user] = chosen[0], (Role.POOL_ADMIN, lines[chosen[0]])
        doubtful = chosen[0] if not remaining and len(lines) > 1 else 0
    return PasswordFile(
        default_user=default_user,
        accounts=accounts,
        ignored=tuple(sorted(lines.keys() - used.values())),
        undecodable=tuple(sorted(undecodable)),
        is_ambiguous=bool(candidates) and default_user not in accounts,
        doubtful=doubtful,
    )


def _is_comment(line: str) -> bool:
    return line.lstrip().startswith("#")


def _name_lines(numbers: Sequence[int]) -> str:
    """Return the subject and verb of a clause, such as "line 2 is" or "lines 2, 3 are"."""
    listed = ", ".join(map(str, numbers[:LINES_LISTED_MAX]))
    if more := numbers[LINES_LISTED_MAX:]:
        listed += f" and {len(more)} more"
    return f"line {listed} is" if len(numbers) == 1 else f"lines {listed} are"
