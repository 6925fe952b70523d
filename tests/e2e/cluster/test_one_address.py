"""Clients use a pool through a port forward to a standby master, by a DNS name.

They trust only the CA of the standby's certificate, so no other server of the pool is usable.
"""

import http.client
import json
import os
import re
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from pool_master.__main__ import build_application
from pool_master.config import MasterConfig
from pool_master.shell.http.forwarding import LOCAL_PATHS
from tests.e2e.cluster.checks import running_vm
from tests.support.browser import (
    CONNECTION_ERRORS,
    logged_in,
    needs_browser,
    open_form,
    running_browser,
)
from tests.support.cli import run_vmpool, vmpool_on
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.guides import commands_under
from tests.support.keys import connection_to
from tests.support.pool import WAIT_TIMEOUT_S, until
from tests.support.public_certificates import issue
from vmpool.client.lookup import consoles_of
from vmpool.client.pool_client import open_client
from vmpool.client.settings import Target
from vmpool.client.transfers import upload
from vmpool.machine.config.certificate_authority import Authority

pytestmark = [pytest.mark.nats, pytest.mark.nightly]

PUBLIC = Authority.create("public")
CONTENT = os.urandom(24 << 20)


def connect(address: str) -> socket.socket:
    host, port = address.split(":")
    return socket.create_connection((host, int(port)))


@contextmanager
def port_forward(address: str) -> Iterator[int]:
    def copy(source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 18):
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with connect(address) as server:
                responses = threading.Thread(target=copy, args=(server, self.request))
                responses.start()
                copy(self.request, server)
                responses.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as forward:
        threading.Thread(target=forward.serve_forever).start()
        try:
            yield forward.server_address[1]
        finally:
            forward.shutdown()


@dataclass
class Entrance:
    """The port forward at `address`, which leads to the master `standby`."""

    cluster: RunningCluster
    standby: str
    address: str
    ca_file: Path

    def vmpool(self, command: str) -> str:
        password = self.cluster.config(self.standby).with_name("password")
        options = (
            f"--server https://{self.address} --ca-file {self.ca_file} --password-file {password}"
        )
        return run_vmpool(self.cluster.data, *f"{options} {command}".split()).stdout.strip()

    def connection(self) -> http.client.HTTPConnection:
        context = ssl.create_default_context(cafile=self.ca_file)
        return http.client.HTTPSConnection(self.address, context=context, timeout=WAIT_TIMEOUT_S)

    def target(self) -> Target:
        return Target(
            servers=(f"https://{self.address}",),
            user=USER,
            password=PASSWORD,
            ca_file=str(self.ca_file),
            is_insecure=False,
        )


@pytest.fixture
def standby(cluster: RunningCluster) -> Iterator[str]:
    """A stopped standby master, whose configuration is restored afterwards."""
    name = min({*cluster.addresses} - {cluster.wait_for_leader()})
    original = cluster.config(name).read_text()
    cluster.parts[name].stop()
    yield name
    cluster.parts[name].stop()
    cluster.config(name).write_text(original)


@pytest.fixture
def entrance(cluster: RunningCluster, standby: str, tmp_path: Path) -> Iterator[Entrance]:
    config = cluster.config(standby)
    issue(PUBLIC, config.with_name("web"), "localhost")
    config.write_text(config.read_text().replace("/api-", "/web-"))
    (tmp_path / "ca.pem").write_text(PUBLIC.certificate)
    cluster.start_parts()
    with port_forward(cluster.addresses[standby]) as port:
        yield Entrance(cluster, standby, f"localhost:{port}", tmp_path / "ca.pem")


def test_every_route_responds_as_on_the_leader(cluster: RunningCluster, entrance: Entrance) -> None:
    def response(connection: http.client.HTTPConnection, method: str, path: str) -> Any:
        with closing(connection):
            connection.request(method, f"{path}?session_id=OpaqueRef:x")
            with connection.getresponse() as found:
                return found.status, found.headers["Location"], found.read()

    stub = MagicMock()
    app: Any = build_application(MasterConfig(), stub, stub, audit=stub, incoming=stub)
    requests = [
        (method, re.sub("{.*}", "", route.path))
        for route in app.routes
        for method in route.methods or ("GET",)
        if route.path not in LOCAL_PATHS
    ]
    assert len(requests) > 40
    leader = cluster.addresses[cluster.wait_for_leader()]
    for request in requests:
        expected = response(connection_to(leader, WAIT_TIMEOUT_S), *request)
        assert response(entrance.connection(), *request) == expected, request


def test_every_kind_of_cli_request_works(
    cluster: RunningCluster, entrance: Entrance, tmp_path: Path
) -> None:
    run, image = entrance.vmpool, tmp_path / "disk.raw"
    image.write_bytes(CONTENT)
    assert json.loads(run("status --json"))["master"] == cluster.leader().replace("master", "host")
    run(f"vm import {image} --name web --memory 64MiB")
    for name in ("web.xva", "web.ova"):
        run(f"vm export web {tmp_path / name}")
        run(f"vm import {tmp_path / name} --name {name}")
    run(f"backup run --vm web.xva --to {tmp_path}/store --new")
    run(f"backup restore web.xva --from {tmp_path}/store --name restored")
    run("vm start web")
    for command in ("vm show web", "top --json", "audit"):
        run(command)
    with open_client(entrance.target()) as client:
        (vm,), (restored,) = (client.call("VM.get_by_name_label", x) for x in ("web", "restored"))
        with client.open_console_socket(consoles_of(client, vm)["vt100"]) as console:
            console.settimeout(WAIT_TIMEOUT_S)
            assert console.recv(1)
        with (tmp_path / "web.xva").open("rb") as stream:
            assert "OpaqueRef" in upload(client, "/import", stream, lambda *_: None, size=None)
        vdi = client.call("VBD.get_VDI", client.call("VM.get_VBDs", restored)[0])
        run(f"vdi export {client.call('VDI.get_uuid', vdi)} {tmp_path}/copy.raw")
        assert (tmp_path / "copy.raw").read_bytes() == CONTENT
        with closing(entrance.connection()) as other_client:
            other_client.request(
                "GET", f"/export_raw_vdi?vdi={vdi}&session_id={client.connection()[1]}"
            )
            assert other_client.getresponse().read() == CONTENT

        (third,) = {*cluster.addresses} - {cluster.leader(), entrance.standby}
        for successor in (third, entrance.standby):
            run(f"master step-down --to {successor}")
            assert client.call("VM.get_name_label", vm) == "web"


@needs_browser
def test_the_web_ui_works_across_the_death_of_the_leader(
    cluster: RunningCluster, entrance: Entrance
) -> None:
    running_vm(cluster, "watched", on="host1")
    server = f"https://{entrance.address}".replace("localhost", "127.0.0.1")
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        page.route(re.compile(r"//127\.0\.1\."), lambda route: route.abort())
        page.get_by_role("link", name="Storage", exact=True).click()
        form = open_form(page, "Import files")
        file = {
            "name": "forwarded.iso",
            "mimeType": "application/octet-stream",
            "buffer": CONTENT[: 1 << 20],
        }
        form.locator("input[type=file]").set_input_files(file)
        with page.expect_response(f"{server}/import_file?*") as sent:
            form.get_by_role("button", name="Import").click()
        assert sent.value.ok
        page.goto(f"{server}/ui/#view=vms")
        page.get_by_role("link", name="watched").click()
        page.get_by_role("link", name="Console").click()
        page.locator(".xterm-rows").get_by_text("on host1").wait_for()
        panel = page.get_by_role("complementary", name="watched")
        panel.get_by_role("link", name="History").click()

        cluster.parts[cluster.wait_for_leader()].kill()

        entrance.vmpool("vm pause watched")
        panel.get_by_text("Paused watched").wait_for()
        panel.get_by_role("button", name="Unpause").click()
        panel.get_by_text("Unpaused watched").wait_for()
        assert page.evaluate("sessionStorage.getItem('vmpool.server')") == server


# Prepares a private network and /etc, in which Pebble is the ACME server. $1 becomes /etc/vmpool.
ACME_SETUP = """
cp -a /etc etc; mount --bind etc /etc; mkdir -p /etc/vmpool; mount --bind "$1" /etc/vmpool
rm -rf etc/letsencrypt etc/hosts; mkdir etc/letsencrypt; groupadd -f vmpool; ip link set lo up
echo 127.0.0.1 localhost pool.example.org >etc/hosts
printf '%s\\n' server=https://localhost:14000/dir work-dir=$PWD logs-dir=$PWD >etc/letsencrypt/cli.ini
echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "httpPort": 80,
    "managementListenAddress": "127.0.0.1:15000",
    "certificate": "pebble-certificate.pem", "privateKey": "pebble-key.pem"}}' >pebble.json
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json >&2 &
curl -sS --retry 30 --retry-delay 1 --retry-connrefused --cacert ca.pem -o root.pem \\
    https://localhost:15000/roots/0
export REQUESTS_CA_BUNDLE=$PWD/ca.pem
certbot() { /usr/bin/python3 -c 'from certbot.main import main; exit(main())' "$@" >&2 </dev/null; }
systemctl() { echo "$@"; read; }
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="namespaces require root")
def test_the_acme_guide_gets_and_renews_a_certificate(
    cluster: RunningCluster, standby: str, tmp_path: Path
) -> None:
    def served() -> bytes | None:
        context = ssl.create_default_context(cafile=tmp_path / "root.pem")
        with (
            connect(cluster.addresses[standby]) as plain,
            context.wrap_socket(plain, server_hostname="pool.example.org") as connection,
        ):
            return connection.getpeercert(binary_form=True)

    config = cluster.config(standby)
    issue(PUBLIC, tmp_path / "pebble", "localhost")
    (tmp_path / "ca.pem").write_text(PUBLIC.certificate)
    heading = "Get a certificate from Let's Encrypt (ACME)"
    script = "\n".join([ACME_SETUP, *commands_under("connect-clients.md", heading)])
    isolated = ["unshare", "--net", "--mount", "--pid", "--kill-child", "timeout", "300"]
    with subprocess.Popen(
        [*isolated, "bash", "-ec", script, "-", config.parent],
        cwd=tmp_path,
        env={"PATH": "/usr/sbin:/usr/bin"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as shell:
        assert shell.stdout
        assert shell.stdout.readline() == b"restart vmpool-master\n"
        config.write_text(config.read_text().replace('"/etc/vmpool', f'"{config.parent}'))
        cluster.start_parts()
        first = served()
        shell.communicate(b"\n")
    assert shell.returncode == 0
    until(lambda: served() != first, what="the renewed certificate is served")
    vmpool_on(cluster, "master", "step-down", "--to", standby)
    vmpool_on(cluster, "vm", "list")
