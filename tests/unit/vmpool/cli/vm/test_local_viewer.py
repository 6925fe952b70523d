"""Only the user who runs `vmpool vm console --vnc` can connect to its port."""

import os
import socket
import subprocess
from typing import Final

import pytest

from vmpool.cli.vm.local_viewer import is_own_viewer

NOBODY: Final = 65_534


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to act as another user")
@pytest.mark.parametrize(("user", "is_accepted"), [(0, True), (NOBODY, False)])
def test_another_local_user_is_refused(user: int, is_accepted: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        script = f"read -r _ </dev/tcp/127.0.0.1/{listener.getsockname()[1]}"
        with subprocess.Popen(["bash", "-c", script], user=user), listener.accept()[0] as viewer:
            assert is_own_viewer(viewer) == is_accepted
