"""The SDK repeats a call whose response is lost, and each object is still created once."""

import http.client
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

import pytest
import XenAPI

from pool_master.core.api.classes import method_table
from pool_master.core.schema.datamodel import MethodKind
from pool_master.shell.api.dispatch import NON_IDEMPOTENT_SHELL_METHODS
from shared.xenapi.refs import role_ref
from tests.e2e.sdk.devices import a_disk, an_sr, plugged
from tests.support.pool import RunningPool
from tests.support.vms import vm_record

MAKING = (b".create<", b".clone<", b".snapshot<", b".create_token<")


class Cuts:
    """A proxy policy that drops the first response to each distinct call that creates objects."""

    def __init__(self, *, is_answered: bool) -> None:
        self.is_answered = is_answered
        self.bodies: set[bytes] = set()

    def takes(self, body: bytes) -> bool:
        is_cut = body not in self.bodies and any(method in body for method in MAKING)
        if is_cut:
            self.bodies.add(body)
        return is_cut


@contextmanager
def cutting_proxy(server: str, cuts: Cuts) -> Iterator[str]:
    """Give the address of a proxy before `server` that has one connection behind each one in front."""

    class Connection(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def setup(self) -> None:
            super().setup()
            self.behind = http.client.HTTPConnection(str(urlsplit(server).netloc))

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self.behind.request("POST", self.path, body, {"Content-Type": "text/xml"})
            is_cut = cuts.takes(body)
            if is_cut and not cuts.is_answered:
                self.behind.close()
                self.close_connection = True
                return
            answer = self.behind.getresponse().read()
            if is_cut:
                self.behind.close()
                self.close_connection = True
                return
            self.send_response(200)
            self.send_header("Content-Type", "text/xml")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        def finish(self) -> None:
            self.behind.close()
            super().finish()

        def log_message(self, *_args: Any) -> None:
            """Stay quiet."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Connection) as proxy:
        thread = threading.Thread(target=proxy.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{proxy.server_port}/"
        finally:
            proxy.shutdown()
            thread.join()


@contextmanager
def session_through(proxy: str, pool: RunningPool) -> Iterator[Any]:
    session = XenAPI.Session(proxy)
    session.xenapi.login_with_password(pool.user, pool.password, "2.21", "vmpool-tests")
    try:
        yield session.xenapi
    finally:
        session("close")()


@pytest.mark.parametrize("is_answered", [False, True], ids=["at-work", "answered"])
def test_a_call_whose_response_was_lost_creates_its_object_once(
    simulated_pool: RunningPool, *, is_answered: bool
) -> None:
    cuts = Cuts(is_answered=is_answered)
    name = f"cut-{is_answered}"
    with (
        cutting_proxy(simulated_pool.server, cuts) as proxy,
        session_through(proxy, simulated_pool) as xenapi,
    ):
        vm = xenapi.VM.create(vm_record(name))
        clone = xenapi.VM.clone(vm, f"{name}-clone")
        snapshot = xenapi.VM.snapshot(vm, f"{name}-snapshot")
        assert xenapi.VM.get_by_name_label(name) == [vm]
        assert xenapi.VM.get_by_name_label(f"{name}-clone") == [clone]
        assert xenapi.VM.get_by_name_label(f"{name}-snapshot") == [snapshot]

        # The client has received the first response, so this call is a deliberate second one.
        again = xenapi.VM.clone(vm, f"{name}-clone")
        assert again != clone
        assert set(xenapi.VM.get_by_name_label(f"{name}-clone")) == {clone, again}

        sr = an_sr(xenapi, f"/srv/{name}", "nfs")
        vdi = a_disk(xenapi, sr, name_label=name)
        vbd = plugged(xenapi, vm, vdi)
        assert xenapi.SR.get_VDIs(sr) == [vdi]
        assert xenapi.VM.get_VBDs(vm) == [vbd]
        assert len(cuts.bodies) == 6

        for made in (snapshot, clone, again, vm):
            xenapi.VM.destroy(made)
        xenapi.VDI.destroy(vdi)
        for pbd in xenapi.SR.get_PBDs(sr):
            xenapi.PBD.unplug(pbd)
        xenapi.SR.destroy(sr)


def test_a_token_whose_response_was_lost_is_returned_to_the_retry(
    simulated_pool: RunningPool,
) -> None:
    cuts = Cuts(is_answered=True)
    with (
        cutting_proxy(simulated_pool.server, cuts) as proxy,
        session_through(proxy, simulated_pool) as xenapi,
    ):
        before = set(xenapi.subject.get_all())
        token = xenapi.subject.create_token("cut", role_ref("read-only"), "29991231T00:00:00Z", [])
        (subject,) = set(xenapi.subject.get_all()) - before
        assert cuts.bodies
        assert xenapi.subject.get_uuid(subject).replace("-", "") in token
        xenapi.subject.destroy(subject)


def test_the_deduplicated_shell_methods_exist() -> None:
    kinds = {method_table()[name][1].kind for name in NON_IDEMPOTENT_SHELL_METHODS}
    assert kinds == {MethodKind.SHELL}
