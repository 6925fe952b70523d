"""The CLI's connection to the master: standbys, expired sessions and invalid servers."""

import json
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, cast

import pytest

from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from vmpool.client import options, pool_client
from vmpool.client.connections import (
    DEAD_PEER_TIMEOUT_MS,
    open_connection,
    translate_connection_errors,
)
from vmpool.client.errors import ApiError, OperationError, Unreachable
from vmpool.client.installation import Installation, install_vms
from vmpool.client.output.advice import explain
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import Target

Answer = Callable[[str, tuple[Any, ...]], list[str] | Any]


class _Server(ThreadingHTTPServer):
    """XenAPI on the wire; `answer` gives a value, or raises Refused."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.asked: list[str] = []
        self.keys: list[str] = []
        self._answer = answer

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server_address[1]}"

    def answer(self, call: dict[str, Any]) -> dict[str, Any]:
        self.asked.append(call["method"])
        try:
            result = self._answer(call["method"], tuple(call["params"]))
        except ApiError as refusal:
            code, *data = refusal.description
            return {"id": call["id"], "error": {"code": 1, "message": code, "data": data}}
        return {"id": call["id"], "result": result}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        server = cast("_Server", self.server)
        server.keys += self.headers.get_all("Idempotency-Key", [])
        content = json.dumps(server.answer(json.loads(body))).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Say nothing."""


@contextmanager
def serving(answer: Answer, tls: ssl.SSLContext | None = None) -> Iterator[_Server]:
    with _Server(answer) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def refuse(*description: str) -> Any:
    raise ApiError(list(description))


def master(method: str, _parameters: tuple[Any, ...]) -> Any:
    return "OpaqueRef:session" if method == "session.login_with_password" else "web"


def target(*addresses: str) -> Target:
    servers = tuple(f"http://{address}" for address in addresses)
    return Target(servers=servers, user="root", password="pw", ca_file="", is_insecure=False)


def test_a_standby_leads_to_the_master_at_login() -> None:
    with (
        serving(master) as leader,
        serving(lambda *_: refuse("HOST_IS_SLAVE", leader.address)) as standby,
        open_client(target(standby.address)) as client,
    ):
        assert client.call("VM.get_name_label", "x") == "web"
        assert client.server == f"http://{leader.address}"
    assert leader.asked == ["session.login_with_password", "VM.get_name_label", "session.logout"]


def test_integers_are_texts_on_their_way_as_maps_take_only_these() -> None:
    sent: list[tuple[Any, ...]] = []

    def note(method: str, parameters: tuple[Any, ...]) -> Any:
        sent.append(parameters)
        return master(method, parameters)

    with serving(note) as leader, open_client(target(leader.address)) as client:
        client.call("pool.set_other_config", "x", {"hours": 24, "is_on": True, "days": [7]}, 0.5)
        assert sent[-1][1:] == ("x", {"hours": "24", "is_on": True, "days": ["7"]}, 0.5)


def test_a_master_that_steps_down_is_left_for_its_successor() -> None:
    def deposed(method: str, parameters: tuple[Any, ...]) -> Any:
        if method == "VM.start":
            refuse("HOST_IS_SLAVE", successor.address)
        return master(method, parameters)

    with (
        serving(master) as successor,
        serving(deposed) as old,
        open_client(target(old.address)) as client,
    ):
        assert client.call("VM.start", "x", False, False) == "web"
    assert "VM.start" in successor.asked


def test_a_call_that_starts_a_task_is_repeated_at_the_next_leader_with_the_same_key() -> None:
    def failing(method: str, parameters: tuple[Any, ...]) -> Any:
        return refuse("HOST_STILL_BOOTING") if old.keys else master(method, parameters)

    with (
        serving(master) as successor,
        serving(failing) as old,
        open_client(target(old.address, successor.address)) as client,
    ):
        client.call("Async.VM.clone", "x", "web")
        client.call("Async.VM.clone", "x", "web")
    repeated, other = successor.keys
    assert old.keys == [repeated] != [other]


@pytest.mark.parametrize("method", ["VM.get_replication", "VM.set_name_label"])
def test_a_command_repeats_only_a_getter_at_the_next_leader(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(called: str, parameters: tuple[Any, ...]) -> Any:
        return refuse("HOST_STILL_BOOTING") if method in old.asked else master(called, parameters)

    with serving(master) as successor, serving(failing) as old:
        monkeypatch.setattr(options, "options_of", lambda _: None)
        monkeypatch.setattr(
            options, "resolve_target", lambda _: target(old.address, successor.address)
        )
        with options.pool_session(cast("Any", None)) as client, suppress(ApiError):
            client.call(method, "x")
    assert (method in successor.asked) == (method == "VM.get_replication")


@pytest.mark.parametrize("is_fixed", [False, True])
def test_a_call_that_starts_a_task_fails_if_no_leader_returns(
    monkeypatch: pytest.MonkeyPatch, is_fixed: bool
) -> None:
    """A job's client is fixed, and does not wait, because the next leader starts the job again."""

    def failing(method: str, parameters: tuple[Any, ...]) -> Any:
        return refuse("HOST_STILL_BOOTING") if old.keys else master(method, parameters)

    monkeypatch.setattr(pool_client, "LEADER_WAIT_TIMEOUT_S", 0.2)
    with (
        serving(failing) as old,
        open_client(replace(target(old.address), is_fixed=is_fixed)) as client,
        pytest.raises(ApiError, match="HOST_STILL_BOOTING"),
    ):
        client.call("Async.VM.clone", "x", "web")
    assert (old.asked.count("session.login_with_password") == 1) == is_fixed


def test_an_installation_at_an_older_leader_changes_nothing_and_says_to_finish_the_update() -> None:
    def older(method: str, parameters: tuple[Any, ...]) -> Any:
        if method == "Async.VM.install":
            refuse("MESSAGE_METHOD_UNKNOWN", method)
        return master(method, parameters)

    with serving(older) as leader, open_client(target(leader.address)) as client:
        with pytest.raises(ApiError) as refused:
            install_vms(client, BackgroundProgress(), Installation(record={"name_label": "web"}))
        assert leader.asked == ["session.login_with_password", "Async.VM.install"]
    assert "Finish the update" in explain(refused.value)


def test_masters_that_name_each_other_are_not_followed_for_ever() -> None:
    with (
        serving(lambda *_: refuse("HOST_IS_SLAVE", one.address)) as two,
        serving(lambda *_: refuse("HOST_IS_SLAVE", two.address)) as one,
        pytest.raises(ApiError) as refused,
        open_client(target(one.address)),
    ):
        pass
    assert refused.value.code == "HOST_IS_SLAVE"
    assert (len(one.asked), len(two.asked)) == (2, 2)


def test_a_session_that_has_ended_is_renewed() -> None:
    sessions: list[str] = []

    def forgetful(method: str, parameters: tuple[Any, ...]) -> Any:
        if method == "session.login_with_password":
            sessions.append(f"OpaqueRef:{len(sessions)}")
            return sessions[-1]
        return "web" if parameters[0] == "OpaqueRef:1" else refuse("SESSION_INVALID", parameters[0])

    with serving(forgetful) as server, open_client(target(server.address)) as client:
        assert client.call("VM.get_name_label", "x") == "web"


@pytest.mark.parametrize(
    ("class_name", "field", "name"),
    [("vm", "name_label", "1"), ("network", "name_label", "1"), ("vbd", "userdevice", "drive 1")],
)
def test_a_refusal_leaves_with_the_names_of_what_it_is_about(
    class_name: str, field: str, name: str
) -> None:
    def strict(method: str, parameters: tuple[Any, ...]) -> Any:
        if method == "VM.start":
            refuse("CANNOT_EVACUATE_HOST", "VM_LACKS_FEATURE,OpaqueRef:1")
        if method != "event.get_tables":
            return master(method, parameters)
        _, fields, refs = parameters
        tables: Any = {each: {"ref": [], fields[each][0]: []} for each in fields}
        return {"tables": tables | {class_name: {"ref": refs, field: ["1"]}}}

    with (
        serving(strict) as server,
        pytest.raises(ApiError) as refused,
        open_client(target(server.address)) as client,
    ):
        client.call("VM.start", "OpaqueRef:1", False, False)
    assert refused.value.names == {"OpaqueRef:1": name}


def test_the_next_server_is_tried_where_one_is_silent() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # and never listens
        silent = f"127.0.0.1:{unused.getsockname()[1]}"
        with serving(master) as server, open_client(target(silent, server.address)) as client:
            assert client.server == f"http://{server.address}"
        with pytest.raises(Unreachable, match=silent):
            PoolClient(target(silent)).login()


def test_a_master_that_knows_of_no_leader_is_believed_only_if_no_other_one_does() -> None:
    with serving(lambda *_: refuse("HOST_STILL_BOOTING")) as waiting, serving(master) as leader:
        with open_client(target(waiting.address, leader.address)) as client:
            assert client.server == f"http://{leader.address}"
        with pytest.raises(ApiError, match="HOST_STILL_BOOTING"):
            PoolClient(target(waiting.address)).login()


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"SSH-2.0-OpenSSH_9.6\r\n",
        b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/xml\r\nContent-Length: 6\r\n\r\n<html>",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/xml\r\nContent-Length: 99\r\n\r\n<short",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/xml\r\nContent-Length: 123\r\n\r\n"
        b"<?xml version='1.0'?><methodResponse><params><param><value><string>"
        b"hello</string></value></param></params></methodResponse>",
    ],
)
def test_what_is_no_xenapi_server_is_unreachable_and_no_traceback(answer: bytes) -> None:
    with pytest.raises(Unreachable):
        log_in_to_server_that_sends(answer)


def test_a_request_that_is_too_large_is_reported_as_such() -> None:
    with pytest.raises(OperationError, match="too large"):
        log_in_to_server_that_sends(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")


def log_in_to_server_that_sends(answer: bytes) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        listener.settimeout(0.05)
        is_over = threading.Event()

        def serve() -> None:
            # The SDK's transport asks again where the answer is cut off.
            while not is_over.is_set():
                with suppress(TimeoutError):
                    connection, _ = listener.accept()
                    with connection:
                        connection.recv(65_536)
                        connection.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            PoolClient(target(f"127.0.0.1:{listener.getsockname()[1]}")).login()
        finally:
            is_over.set()
            thread.join(10)


@pytest.mark.parametrize("code", [9, 10])
def test_a_certificate_that_does_not_fit_the_time_leads_to_this_machines_clock(code: int) -> None:
    """Another authority would not help."""
    error = ssl.SSLCertVerificationError("certificate verify failed")
    error.verify_code, error.verify_message = code, "certificate is not yet valid"
    with pytest.raises(Unreachable) as raised, translate_connection_errors("https://attic"):
        raise error
    assert f"this machine's clock, which shows {time.strftime('%Y-')}" in str(raised.value)
    assert "--ca-file" not in str(raised.value)


def test_a_server_that_takes_the_call_and_never_answers_is_given_up() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        client = PoolClient(
            target(f"127.0.0.1:{listener.getsockname()[1]}"), response_timeout_s=0.2
        )
        with pytest.raises(Unreachable, match="in time"):
            client.login()


def test_who_waits_for_news_soon_leaves_a_master_whose_machine_has_lost_its_power(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Other calls may take long, also after that."""
    monkeypatch.setattr(pool_client, "RESPONSE_MARGIN_S", 0.1)
    has_power, is_over = threading.Event(), threading.Event()
    has_power.set()

    def slow(method: str, parameters: tuple[Any, ...]) -> Any:
        if method == "event.from" and not has_power.is_set():
            is_over.wait(60)
        return master(method, parameters)

    with serving(slow) as server, open_client(target(server.address)) as client:
        client.call("VM.start", "x", False, False)
        assert client._session is not None
        connection = client._session._connection
        usual_timeout_s = connection.response_timeout_s
        client.next_events(["vm"], "", 60.0)
        assert connection.response_timeout_s == usual_timeout_s
        has_power.clear()
        with pytest.raises(Unreachable, match="in time"):
            client.next_events(["vm"], "", 0.1)
        is_over.set()


def test_the_authorities_of_the_machine_count_beside_the_pools_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are loaded only when the pool's own has not signed, as that takes long."""
    shown, other = (ensure_certificate(tmp_path / name, ["127.0.0.1"]) for name in "ab")
    tls = TlsSettings(certificate=str(shown.certificate), key=str(shown.key)).server_context()

    def name_by(address: str, ca_file: Path) -> Any:
        trusting = replace(target(), servers=(f"https://{address}",), ca_file=str(ca_file))
        with open_client(trusting) as client:
            return client.call("VM.get_name_label", "x")

    with serving(master, tls) as server:
        assert name_by(server.address, shown.certificate) == "web"
        with pytest.raises(Unreachable, match="untrusted certificate"):
            name_by(server.address, other.certificate)
        monkeypatch.setenv("SSL_CERT_FILE", str(shown.certificate))
        assert name_by(server.address, other.certificate) == "web"


def test_a_command_begins_without_the_pools_own_code() -> None:
    """It takes longer to import than most commands take; the master's classes alone a second."""
    script = "from vmpool.cli.app import app_for; app_for([]); import sys;"
    script += "import vmpool.cli.xe.command; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    ).stdout.split()
    dear = (
        "pool_master.core.api",
        "pool_master.core.state",
        "vmpool.simulator",
        "asyncio",
        "XenAPI",
    )
    assert [name for name in loaded if name in dear] == []


def test_a_connection_to_a_machine_that_is_gone_ends() -> None:
    """Also while a client waits for an answer that may take hours: then it sends nothing that could fail."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"http://127.0.0.1:{server.getsockname()[1]}"
        target = Target(servers=(address,), user="", password="", ca_file="", is_insecure=False)
        connection = open_connection(target, address)
        connection.connect()
        asked = connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        lost_ms = connection.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        connection.close()
    assert (bool(asked), lost_ms) == (True, DEAD_PEER_TIMEOUT_MS)
