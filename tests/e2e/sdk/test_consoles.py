"""Consoles of simulated and real guests through a real pool, by CONNECT and WebSocket."""

import base64
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from websockets.exceptions import ConnectionClosedOK, InvalidStatus
from websockets.sync.client import ClientConnection, connect
from websockets.typing import Origin, Subprotocol

from deploy.lab.guest import GuestUnavailable, build_guest
from deploy.lab.hosts import default_cache
from tests.e2e.sdk.consoles import cookie, locations
from tests.support.cli import argv, environment, reset_sigint, vmpool
from tests.support.consoles import RawConsole, raw_console
from tests.support.pool import RunningPool, running_pool
from tests.support.vms import vm_record

BINARY = Subprotocol("binary")
PASSWORD = "correct horse battery"


@contextmanager
def a_guest(pool: RunningPool, **changes: Any) -> Iterator[tuple[str, str, Any]]:
    """A running VM; gives a session's reference, the VM's, and the SDK."""
    session = pool.log_in()
    with pool.session() as xenapi:
        vm = xenapi.VM.create(vm_record("seen", **changes))
        try:
            xenapi.VM.start(vm, False, False)
            yield session, vm, xenapi
        finally:
            if xenapi.VM.get_power_state(vm) != "Halted":
                xenapi.VM.hard_shutdown(vm)
            xenapi.VM.destroy(vm)


def test_a_text_console_is_carried_both_ways_until_the_guest_ends(pool: RunningPool) -> None:
    with a_guest(pool) as (session, vm, xenapi):
        (location,) = locations(xenapi, vm).values()
        assert location.startswith(f"{pool.server}/console?ref=OpaqueRef:")
        uuid = xenapi.VM.get_uuid(vm)
        with raw_console(pool.server, location, headers=cookie(session)) as console:
            assert console.status == 200
            console.read_until(uuid.encode())
            console.send(b"hello\r")
            console.read_until(b"hello\r\n")
            xenapi.VM.hard_shutdown(vm)
            console.read_to_end()
        with raw_console(pool.server, location, headers=cookie(session)) as ended:
            assert (ended.status, ended.read_to_end()[:22]) == (404, b"HANDLE_INVALID console")
    opened = "ConsoleOpened"
    history = xenapi_log(pool, vm)
    assert [event["type"] for event in history if event["type"] == opened] == [opened]


def xenapi_log(pool: RunningPool, vm: str) -> list[dict[str, Any]]:
    with pool.session() as xenapi:
        events: list[dict[str, Any]] = xenapi.event.get_log({"ref": vm})
    return events


def test_only_a_pool_admin_reaches_the_login_of_a_host(pool: RunningPool, xenapi: Any) -> None:
    host = xenapi.host.get_all()[0]
    vm = xenapi.host.get_control_domain(host)
    places = locations(xenapi, vm)
    for protocol, words in (("vt100", b"login"), ("rfb", b"RFB 003.008\n")):
        head = cookie(pool.log_in())
        with raw_console(pool.server, places[protocol], headers=head) as console:
            console.read_until(words)
    assert "ConsoleOpened" in [event["type"] for event in xenapi_log(pool, vm)]
    vmpool(pool, "user", "create", "guard", "--role", "vm-admin", stdin=f"{PASSWORD}\n")
    head = "Authorization: Basic " + base64.b64encode(f"guard:{PASSWORD}".encode()).decode()
    with raw_console(pool.server, places["vt100"], headers=f"{head}\r\n") as refused:
        assert (refused.status, refused.read_to_end()[:22]) == (403, b"RBAC_PERMISSION_DENIED")
    vmpool(pool, "user", "destroy", "guard")


def test_after_a_migration_the_client_asks_for_the_new_console(pool: RunningPool) -> None:
    with a_guest(pool) as (session, vm, xenapi):
        home = xenapi.VM.get_resident_on(vm)
        away = next(host for host in xenapi.host.get_all() if host != home)
        (location,) = locations(xenapi, vm).values()
        with raw_console(pool.server, location, headers=cookie(session)) as console:
            console.read_until(b"on ")
            xenapi.VM.pool_migrate(vm, away, {})
            console.read_to_end()
        (there,) = locations(xenapi, vm).values()
        assert there != location
        with raw_console(pool.server, there, headers=cookie(session)) as console:
            assert xenapi.host.get_name_label(away).encode() in console.read_until(b";")


@pytest.mark.parametrize("way", ["in the query", "as a cookie", "by name and password"])
def test_the_caller_can_authenticate_in_any_of_xenapis_ways(pool: RunningPool, way: str) -> None:
    with a_guest(pool) as (session, vm, _xenapi):
        basic = base64.b64encode(f"{pool.user}:{pool.password}".encode()).decode()
        said = {
            "in the query": (f"/console?ref={vm}&session_id={session}", ""),
            "as a cookie": (f"/console?ref={vm}", cookie(session)),
            "by name and password": (f"/console?ref={vm}", f"Authorization: Basic {basic}\r\n"),
        }
        path, headers = said[way]
        with raw_console(pool.server, path, headers=headers) as console:
            assert console.status == 200
            console.read_until(b"simulated guest")


def test_consoles_are_closed_when_their_session_ends(pool: RunningPool) -> None:
    with (
        a_guest(pool) as (session, vm, _xenapi),
        raw_console(pool.server, f"/console?ref={vm}&session_id={session}") as console,
    ):
        console.read_until(b"simulated guest")
        pool.call("session.logout", session)
        console.read_to_end()


def test_an_unavailable_console_is_refused_in_http_with_xenapis_code(pool: RunningPool) -> None:
    session = pool.log_in()
    with pool.session() as xenapi:
        halted = xenapi.VM.create(vm_record("halted"))
    known = f"session_id={session}"
    nobody = base64.b64encode(b"root:wrong").decode()
    for path, headers, expected in (
        ("/console?ref=OpaqueRef:x", "", (401, b"SESSION_INVALID")),
        ("/console?ref=OpaqueRef:x&session_id=OpaqueRef:y", "", (401, b"SESSION_INVALID")),
        (
            "/console?ref=OpaqueRef:x",
            f"Authorization: Basic {nobody}\r\n",
            (401, b"SESSION_AUTHENTICATION_FAILED"),
        ),
        (f"/console?ref=OpaqueRef:x&{known}", "", (404, b"HANDLE_INVALID")),
        (f"/console?uuid=x&{known}", "", (404, b"UUID_INVALID")),
        (f"/console?{known}", "", (404, b"UUID_INVALID")),
        (f"/console?ref={halted}&{known}", "", (409, b"VM_BAD_POWER_STATE")),
    ):
        with raw_console(pool.server, path, headers=headers) as refused:
            assert (refused.status, refused.read_to_end().split()[0]) == expected
            assert refused.headers["connection"] == "close"


def hear(websocket: ClientConnection, words: bytes) -> None:
    """Read until these words have come."""
    heard = b""
    while words not in heard:
        message = websocket.recv(timeout=60)
        assert isinstance(message, bytes)
        heard += message


def test_a_browser_gets_the_same_bytes_by_websocket(pool: RunningPool) -> None:
    with a_guest(pool) as (session, vm, xenapi):
        url = f"ws://{urlsplit(pool.server).netloc}/console?ref={vm}&session_id={session}"
        with connect(url, subprotocols=[BINARY]) as websocket:
            assert websocket.subprotocol == "binary"
            hear(websocket, b"simulated guest")
            websocket.send(b"from a browser\r")
            hear(websocket, b"from a browser\r\n")
            xenapi.VM.hard_shutdown(vm)
            with pytest.raises(ConnectionClosedOK):
                websocket.recv(timeout=60)


def test_a_cross_origin_page_needs_its_own_session(pool: RunningPool) -> None:
    with a_guest(pool) as (session, vm, _xenapi):
        url = f"ws://{urlsplit(pool.server).netloc}/console?ref={vm}"
        cookies = {"Cookie": f"session_id={session}"}
        with pytest.raises(InvalidStatus, match="401"):
            connect(url, additional_headers=cookies, origin=Origin("https://example.org"))
        with connect(url, additional_headers=cookies) as own:
            hear(own, b"simulated guest")


@pytest.mark.libvirt
@pytest.mark.nightly
def test_a_real_guest_is_seen_by_connect_and_by_websocket() -> None:
    if os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None:
        pytest.skip("an embedded QEMU driver needs root and qemu-system-x86_64")
    try:
        built = build_guest(default_cache())
    except GuestUnavailable as error:
        pytest.skip(str(error))
    # The path of QEMU's socket is limited to 107 characters.
    with (
        tempfile.TemporaryDirectory(prefix="v") as folder,
        running_pool(Path(folder), hosts=1, hypervisor="embed") as pool,
        a_guest(pool, PV_kernel=kept_kernel(pool, built)) as (session, vm, xenapi),
    ):
        found = locations(xenapi, vm)
        with raw_console(pool.server, found["rfb"], headers=cookie(session)) as screen:
            assert screen.read_until(b"\n") == b"RFB 003.008\n"
            screen.send(b"RFB 003.008\n")
            assert (
                screen.read_until(b"\x01\x01") == b"\x01\x01"
            )  # one way to prove who one is: none
            assert_keys_are_taken_by_position(screen)
        url = found["rfb"].replace("http:", "ws:") + f"&session_id={session}"
        with connect(url, subprotocols=[BINARY]) as websocket:
            assert websocket.recv(timeout=60) == b"RFB 003.008\n"
        sees_it_at_a_port_of_its_own(pool)
        with raw_console(pool.server, found["vt100"], headers=cookie(session)) as line:
            line.read_until(b"tick ")
            line.read_until(b"tick ")


def assert_keys_are_taken_by_position(screen: RawConsole) -> None:
    """Finish the RFB handshake, and expect QEMU's extended key events, which suit every layout."""
    extended_key_events = (-258).to_bytes(4, signed=True)
    screen.send(b"\x01")  # Select the security type None.
    screen.read_until(bytes(4))
    screen.send(b"\x01")  # ClientInit
    screen.read_until(b"QEMU")
    screen.send(b"\x02\x00\x00\x01" + extended_key_events)  # SetEncodings
    screen.read_until(extended_key_events)


def kept_kernel(pool: RunningPool, built: Path) -> str:
    """Put a kernel where hosts look for them."""
    folder = pool.data / "kernel"
    folder.mkdir()
    return str(shutil.copy(built, folder))


def sees_it_at_a_port_of_its_own(pool: RunningPool) -> None:
    """As a VNC viewer does, by way of the command line."""
    command = subprocess.Popen(
        argv("vm", "console", "seen", "--vnc"),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(pool.data),
        preexec_fn=reset_sigint,
    )
    assert command.stdout is not None
    host, port = command.stdout.readline().decode().strip().split(":")
    for _ in range(2):
        with socket.create_connection((host, int(port)), timeout=60) as viewer:
            assert viewer.recv(100) == b"RFB 003.008\n"
    command.send_signal(signal.SIGINT)
    _, remarks = command.communicate(timeout=60)
    assert command.returncode == 130
    assert b"Traceback" not in remarks
