"""The configuration of an embedded QEMU driver before it is opened."""

import stat
from pathlib import Path

from host_agent.shell.libvirt.settings import SOCKET_DIRECTORY, prepare_embedded


def test_only_the_agent_can_enter_the_directory_of_the_guests_sockets(tmp_path: Path) -> None:
    (tmp_path / SOCKET_DIRECTORY).mkdir(mode=0o755)

    prepare_embedded(tmp_path)

    assert stat.S_IMODE((tmp_path / SOCKET_DIRECTORY).stat().st_mode) == 0o700
