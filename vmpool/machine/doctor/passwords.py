"""`vmpool doctor`: detects ignored lines and weak passwords in a master's password file.

The master accepts weak passwords, because these accounts provide emergency access when all other
logins fail.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from pool_master.shell.sessions.password_strength import ADVICE, password_weakness
from shared.protocol.password_file import read_password_file
from vmpool.machine.doctor.findings import Finding

RESTART: Final = "run `systemctl restart vmpool-master vmpool-machine`"


def check_passwords(default_user: str, file: str) -> Iterator[Finding]:
    """Yield findings about the ignored lines and trivially weak passwords of a password file.

    `default_user` owns a password that is on a line without a user name. Nothing is reported if the
    file is unreadable.
    """
    try:
        parsed = read_password_file(default_user, Path(file))
    except OSError:
        return  # The master does not start then, which another check reports.
    if parsed.problem:
        text, advice = f"in {file}, {parsed.problem}", f"{parsed.advice}. Then {RESTART}"
        yield Finding("error" if parsed.is_ambiguous else "warning", text, advice)
    if parsed.doubtful:
        yield Finding(
            "warning",
            f"line {parsed.doubtful} of {file} is the password of {default_user}, but looks like "
            "a comment or a user",
            f"delete the line, or put `{default_user}:pool-admin:` before it. Then {RESTART}",
        )
    for user, (_, password) in parsed.accounts.items():
        if weakness := password_weakness(password, user):
            text = f"the password of {user} in {file} is {weakness}"
            yield Finding("warning", text, f"change it, and restart the master. {ADVICE}")
