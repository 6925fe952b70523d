"""The default signing key is generated once and atomically, and concurrent builds can share it."""

import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from deploy.package.signing import default_key_home, signing_key
from tests.support.http import short_directory
from tests.support.pool import until

pytestmark = pytest.mark.skipif(shutil.which("gpg") is None, reason="needs gpg")


@pytest.fixture(autouse=True)
def data_home(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with short_directory() as directory:
        monkeypatch.setenv("XDG_DATA_HOME", str(directory))
        yield


def public_key() -> bytes:
    with signing_key("") as key:
        return key.export_public_key()


def test_a_failed_generation_does_not_prevent_the_next_build(tmp_path: Path) -> None:
    (tmp_path / "gpg").symlink_to("/bin/false")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(tmp_path), prepend=":")
        with pytest.raises(SystemExit):
            public_key()
    assert public_key()


def test_concurrent_builds_get_the_same_key() -> None:
    with ThreadPoolExecutor() as threads:
        builds = [threads.submit(public_key) for _ in range(3)]
    assert {build.result() for build in builds} == {public_key()}
    assert list(default_key_home().parent.iterdir()) == [default_key_home()]


def agent_pid() -> str:
    """Return the response of the default key's gpg-agent with its PID, or "" if none runs."""
    argv = ["gpg-connect-agent", f"--homedir={default_key_home()}", "--no-autostart"]
    done = subprocess.run([*argv, "GETINFO pid", "/bye"], capture_output=True, check=False)
    return done.stdout.decode()


def test_only_the_last_of_concurrent_builds_stops_the_agent() -> None:
    with signing_key("") as key:
        key.signature([b"package"])
        assert (agent := agent_pid())
        public_key()
        assert agent_pid() == agent
    until(lambda: not agent_pid(), what="the agent has stopped")
