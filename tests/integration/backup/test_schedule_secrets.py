"""A schedule's secrets take precedence over backup.env, and no repository becomes unreadable."""

import os
import shutil
from pathlib import Path
from typing import Final

import pytest

from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.targets.restic import WrongPassword, run_restic
from vmpool.backup.targets.schedule_secrets import apply_secrets, ensure_own_key

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
FILE: Final = "RESTIC_PASSWORD_FILE"
OWN: Final = {"RESTIC_PASSWORD": " the schedule's password "}


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A repository whose password is PASSWORD, which is also in the file `password`."""
    monkeypatch.setattr(os, "environ", {**os.environ, "RESTIC_CACHE_DIR": str(tmp_path / "cache")})
    (tmp_path / "password").write_text(PASSWORD)
    create_repository(tmp_path / "repository")
    return str(tmp_path / "repository")


def start_job(repository: str, secrets: dict[str, str]) -> str:
    """Prepare the environment and the repository as a job does, and return the warning."""
    inherited = dict(os.environ)
    return ensure_own_key(repository, apply_secrets(secrets), inherited)


def key_count(repository: str) -> int:
    """Open the repository with the current environment, and return its number of keys."""
    return len(run_restic(repository, "list", "keys", "--no-lock").split())


@pytest.mark.parametrize("name", [FILE, "RESTIC_PASSWORD_COMMAND", "RESTIC_REPOSITORY_FILE"])
def test_an_inherited_variable_does_not_override_the_schedule(repository: str, name: str) -> None:
    os.environ[name] = "/bin/hostname"
    assert start_job(repository, {"RESTIC_PASSWORD": PASSWORD}) == ""
    assert key_count(repository) == 1


def test_a_new_repository_gets_the_password_of_the_schedule(
    repository: str, tmp_path: Path
) -> None:
    os.environ[FILE] = str(tmp_path / "password")
    assert start_job(f"{repository}-new", OWN) == ""
    assert FILE not in os.environ


def test_a_repository_with_the_inherited_password_opens_with_both_afterwards(
    repository: str, tmp_path: Path
) -> None:
    os.environ[FILE] = str(tmp_path / "password")
    assert "could not be added" in start_job(repository, {"RESTIC_PASSWORD": "two\nlines"})
    assert key_count(repository) == 1

    assert "both now open" in start_job(repository, OWN)
    assert (FILE in os.environ, key_count(repository)) == (False, 2)
    os.environ["RESTIC_PASSWORD"] = PASSWORD
    assert key_count(repository) == 2


def test_the_password_of_a_schedule_never_opens_the_off_site_copies(
    repository: str, tmp_path: Path
) -> None:
    other_name = tmp_path / "other name"
    os.environ.update({FILE: str(tmp_path / "password"), "VMPOOL_BACKUP_COPY": str(other_name)})
    assert "off-site copies, which cannot be read" in start_job(repository, OWN)
    other_name.symlink_to(repository)
    assert "its own repository" in start_job(repository, OWN)
    assert key_count(repository) == 1

    other_name.unlink()
    run_restic(str(other_name), "init")
    assert "both now open" in start_job(repository, OWN)


def test_a_schedule_without_a_password_uses_the_inherited_one(
    repository: str, tmp_path: Path
) -> None:
    os.environ[FILE] = str(tmp_path / "password")
    assert start_job(repository, {}) == ""
    assert key_count(repository) == 1


def test_a_wrong_password_is_not_added(repository: str) -> None:
    os.environ["RESTIC_PASSWORD_COMMAND"] = "echo wrong"
    assert start_job(repository, OWN) == ""
    with pytest.raises(WrongPassword, match=r"backup\.env"):
        key_count(repository)


@pytest.mark.parametrize(("key", "token"), [("inherited", "token"), ("own", None)])
def test_a_session_token_is_used_only_with_its_own_access_key(
    repository: str, key: str, token: str | None
) -> None:
    os.environ.update(AWS_ACCESS_KEY_ID="inherited", AWS_SESSION_TOKEN="token")
    start_job(repository, {"AWS_ACCESS_KEY_ID": key})
    assert os.environ.get("AWS_SESSION_TOKEN") == token
