"""The probes of the things that libvirt needs to start QEMU: its helper daemons, QEMU and KVM."""

import asyncio
import errno
import os
import re
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from shared.hardware.accelerator import find_emulator

QEMU_CONF: Final = Path("/etc/libvirt/qemu.conf")
SOCKET_DIRECTORY: Final = Path("/run/libvirt")
KVM_DEVICE: Final = Path("/dev/kvm")
# A keepalive message of libvirt's RPC protocol: length, program, version, procedure (ping), type
# (message), serial and status. The response has the same length.
_PING: Final = struct.pack(">7I", 28, 0x6B656570, 1, 1, 2, 0, 0)


def check_emulator(*, needs_kvm: bool, has_daemon: bool = False, device: Path = KVM_DEVICE) -> None:
    """Raise OSError if QEMU is missing, or if KVM is needed and cannot be opened.

    With `has_daemon`, QEMU runs as another user, so the agent's own permissions do not matter.
    """
    if find_emulator() is None:
        raise FileNotFoundError(errno.ENOENT, "QEMU is not installed")
    if needs_kvm:
        try:
            os.close(os.open(device, os.O_RDWR))
        except PermissionError:
            if not has_daemon:
                raise


def helper_daemons(qemu_conf: Path = QEMU_CONF) -> list[str]:
    """Return the daemons that libvirtd contacts for each start; none if its settings are hidden."""
    try:
        text = qemu_conf.read_text(errors="replace")
    except FileNotFoundError:
        text = ""
    except OSError:
        return []
    settings = dict(re.findall(r"""(?m)^\s*(\w+)\s*=\s*["'](\w*)""", text))
    return [
        *(["virtlogd"] if settings.get("stdio_handler", "logd") == "logd" else ()),
        *(["virtlockd"] if settings.get("lock_manager") == "lockd" else ()),
    ]


class HelperDaemon:
    """Pings virtlogd or virtlockd.

    A connection alone proves nothing, because systemd accepts it on behalf of a hung daemon. The
    connection stays open, because the daemon logs an error whenever a client disconnects.
    """

    def __init__(self, name: str, directory: Path = SOCKET_DIRECTORY) -> None:
        self.name, self._path = name, str(directory / f"{name}-sock")
        self._socket: socket.socket | None = None

    async def check(self) -> None:
        """Return once the daemon has responded, or raise OSError."""
        loop = asyncio.get_running_loop()
        try:
            if self._socket is None:
                self._socket = socket.socket(socket.AF_UNIX)
                self._socket.setblocking(False)
                await loop.sock_connect(self._socket, self._path)
            await loop.sock_sendall(self._socket, _PING)
            if not await loop.sock_recv(self._socket, len(_PING)):
                raise ConnectionResetError("the daemon has closed the connection")  # noqa: TRY301
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection, if any. The next check opens a new one."""
        connection, self._socket = self._socket, None
        if connection is not None:
            with suppress(OSError):
                connection.close()
