"""`vmpool doctor`: detects weak passwords in a master's password file.

The master accepts such passwords, because these accounts provide emergency access when all other
logins fail.
"""

from collections.abc import Iterator
from pathlib import Path

from pool_master.shell.sessions.credentials import read_password_file
from pool_master.shell.sessions.password_strength import ADVICE, password_weakness
from vmpool.machine.doctor.findings import Finding


def check_passwords(default_user: str, file: str) -> Iterator[Finding]:
    """Yield a finding for each trivially weak password in a master's password file.

    `default_user` owns a password that is on a line without a user name. Nothing is reported if the
    file is unreadable.
    """
    try:
        accounts = read_password_file(default_user, Path(file))
    except (OSError, ValueError):
        return  # The master does not start then, which another check reports.
    for user, (_, password) in accounts.items():
        if weakness := password_weakness(password, user):
            text = f"the password of {user} in {file} is {weakness}"
            yield Finding("warning", text, f"change it, and restart the master. {ADVICE}")
