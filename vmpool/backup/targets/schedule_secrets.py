"""Gives the secrets of a backup schedule precedence over the job worker's environment.

A job worker inherits the variables of /etc/vmpool/backup.env, which configure the off-site copy of
a directory. restic prefers some of these variables to the schedule's secrets. They are therefore
removed from the environment of a job on S3.

Version 0.2.0 did not remove them, so it may have created a repository with the inherited password.
Such a repository gets the schedule's password as a second key, unless it also holds the off-site
copies. No key is ever removed.
"""

import json
import os
from collections.abc import Mapping
from typing import Final

from vmpool.backup.errors import BackupError
from vmpool.backup.targets.restic import (
    COPY_REPOSITORY_VARIABLE,
    PASSWORD_VARIABLES,
    WrongPassword,
    open_restic,
    run_restic,
)

PASSWORD: Final = PASSWORD_VARIABLES[0]
# restic ignores PASSWORD if one of these variables is set.
PASSWORD_OVERRIDES: Final = PASSWORD_VARIABLES[1:]
ACCESS_KEY: Final = "AWS_ACCESS_KEY_ID"


def apply_secrets(secrets: Mapping[str, str]) -> dict[str, str]:
    """Put a schedule's secrets into this process's environment.

    Returns:
        The inherited variables that were removed because they would override the password.
    """
    os.environ.pop("RESTIC_REPOSITORY_FILE", None)  # restic refuses it together with --repo.
    inherited_key = os.environ.get(ACCESS_KEY)
    if inherited_key and secrets.get(ACCESS_KEY, inherited_key) != inherited_key:
        os.environ.pop("AWS_SESSION_TOKEN", None)  # A token is valid only with its own key.
    os.environ.update(secrets)
    names = PASSWORD_OVERRIDES if secrets.get(PASSWORD) else ()
    return {name: value for name in names if (value := os.environ.pop(name, ""))}


def ensure_own_key(
    repository: str, overrides: Mapping[str, str], inherited: Mapping[str, str]
) -> str:
    """Add the schedule's password to a repository that only `overrides` open.

    `overrides` is the result of `apply_secrets`, and `inherited` the environment before that call.
    If the password cannot be added, the overrides are put back into the environment. The result is
    a warning for the user, or "" if there was nothing to do.
    """
    if not (overrides and _rejects_password(repository, {})):
        return ""
    if _rejects_password(repository, overrides):
        return ""
    warning = (
        f"{repository} was encrypted with the password from {', '.join(overrides)} in the"
        " masters' backup.env, instead of the schedule's password."
    )
    problem = _copy_conflict(repository, overrides, inherited)
    if problem := problem or _add_key(repository, os.environ[PASSWORD], overrides):
        os.environ.update(overrides)
        return (
            f"{warning} Keep a copy of that password, because the schedule's password could not be"
            f" added: {problem}. The next job tries again"
        )
    return f"{warning} The schedule's password was added, and both now open the backups"


def _rejects_password(repository: str, environment: Mapping[str, str]) -> bool:
    """Return whether restic reports a wrong password with these additional variables.

    Other errors are left to the job, which reports them.
    """
    try:
        with open_restic(repository, "cat", "config", "--no-lock", environment=environment) as run:
            run.read_output()
    except BackupError as error:
        return isinstance(error, WrongPassword)
    return False


def _copy_conflict(
    repository: str, overrides: Mapping[str, str], inherited: Mapping[str, str]
) -> str:
    """Return why a new key of a repository may open the off-site copies, or "" if it cannot.

    One repository can have several names, so restic's IDs are compared.
    """
    if not (copies := inherited.get(COPY_REPOSITORY_VARIABLE)):
        return ""
    try:
        is_same = _repository_id(repository, overrides) == _repository_id(copies, inherited)
    except BackupError as error:
        return f"it may be the repository of the off-site copies, which cannot be read: {error}"
    advice = "it would also open the off-site copies. Give the schedule its own repository"
    return advice if is_same else ""


def _repository_id(repository: str, environment: Mapping[str, str]) -> str:
    with open_restic(repository, "cat", "config", "--no-lock", environment=environment) as run:
        return str(json.loads(run.read_output())["id"])


def _add_key(repository: str, password: str, overrides: Mapping[str, str]) -> str:
    """Add a password to a repository that `overrides` open, and return the error or ""."""
    if not password.isprintable():
        return "it contains a control character"
    try:
        with open_restic(repository, "key", "add", writes=True, environment=overrides) as restic:
            restic.write(f"{password}\n".encode())
            restic.finish()
        run_restic(repository, "cat", "config", "--no-lock")
    except BackupError as error:
        return str(error)
    return ""
