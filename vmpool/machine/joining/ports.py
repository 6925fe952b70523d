"""Identifies the processes that listen on the TCP ports that a pool member needs."""

import http.client
import re
import ssl
from pathlib import Path
from typing import Final, Literal

from host_agent.config import PEER_PORT
from host_agent.shell.incoming_migration.proxy import LIBVIRT_TLS_PORT
from pool_master.shell.http.join_tokens import PORT
from shared.process.programs import run_program
from vmpool.machine.config.machine_files import ETC
from vmpool.machine.config.nats_config import ARBITER_PORT, CLIENT_PORT, CLUSTER_PORT
from vmpool.machine.config.plan import DeployError
from vmpool.machine.joining.messages import API_PORT

RESPONSE_TIMEOUT_S: Final = 3.0
# Any machine may become a master.
_MASTER_PORTS: Final = (CLIENT_PORT, CLIENT_PORT + 1, CLUSTER_PORT, ARBITER_PORT, PORT)
_HOST_PORTS: Final = (PEER_PORT, LIBVIRT_TLS_PORT)


def assert_ports_free(*, is_host: bool) -> None:
    """Check that no unrelated process listens on a port that this machine needs.

    A master's ports are always checked, because any machine may become a master. `is_host` adds the
    agent's ports.

    Raises:
        DeployError: such a port is in use.
    """
    if probe_api_port(API_PORT) == "other":
        raise DeployError(_port_in_use_message(API_PORT))
    for port in (*_MASTER_PORTS, *_HOST_PORTS * is_host):
        if is_port_taken(port):
            raise DeployError(_port_in_use_message(port))


def _port_in_use_message(port: int) -> str:
    return (
        f"{describe_listener(port)} uses port {port}, which the pool needs: move it to another port "
        "first"
    )


def is_port_taken(port: int) -> bool:
    """Return whether an unrelated process listens on a TCP port.

    vmpool's own services and IPv6-only sockets do not count, nor does libvirt's TLS socket, which
    `deploy/install.sh` disables.
    """
    return any(
        # libvirt listens for remote management through systemd socket activation.
        not (port == LIBVIRT_TLS_PORT and '"systemd"' in line)
        and not any(_is_vmpool_process(pid) for pid in re.findall(r"pid=(\d+)", line))
        for line in _listening_sockets(port)
    )


def _is_vmpool_process(pid: str) -> bool:
    """Return whether a process is a vmpool service, such as one left over from a former pool."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace")
    except OSError:
        return False
    return f"/{ETC}/" in command or command.endswith("\0pool\0run\0")


def probe_api_port(port: int, *, has_tls: bool = True) -> Literal["vmpool", "none", "other"]:
    """Request /health on a local port, and return which kind of process responds.

    The result is "none" if the connection is refused, and "other" for anything but vmpool.
    """
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=RESPONSE_TIMEOUT_S)
    if has_tls:
        # vmpool is recognized by its response, so the certificate does not matter.
        context = ssl._create_unverified_context()  # noqa: S323
        connection = http.client.HTTPSConnection(
            "127.0.0.1", port, timeout=RESPONSE_TIMEOUT_S, context=context
        )
    try:
        connection.request("GET", "/health")
        is_ours = b"is_leader" in connection.getresponse().read()
        connection.close()
    except ConnectionRefusedError:
        return "none"
    except OSError, http.client.HTTPException:
        return "other"
    return "vmpool" if is_ours else "other"


def describe_listener(port: int) -> str:
    """Return the name and PID of the process on a port, or "another process" if unknown."""
    found = re.search(r'\("([^"]+)",pid=(\d+)', "".join(_listening_sockets(port)))
    return f"{found[1]} (process {found[2]})" if found else "another process"


def _listening_sockets(port: int) -> list[str]:
    """Return the `ss` output line of each socket that blocks the IPv4 port."""
    output = run_program(["ss", "-Hltnp", f"sport = :{port}"], timeout_s=10).stdout
    # IPv6-only sockets, such as [::1]:4222, do not conflict. IPv4-mapped addresses do.
    return [line for line in output.splitlines() if " [" not in line or " [::ffff:" in line]
