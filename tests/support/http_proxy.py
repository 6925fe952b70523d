"""An HTTP proxy on the loopback interface that answers all requests itself, and records them."""

import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Final
from urllib.parse import urlsplit

from shared.network.http_proxy import HttpProxy

USER: Final = "CORP\\pool"
PASSWORD: Final = "hush-hush @:/%#ü"
LOGIN: Final = HttpProxy(url="", user=USER, password=PASSWORD).headers["Proxy-Authorization"]
CONTENT: Final = b"{}".ljust(512)


class RecordingProxy(HTTPServer):
    """`requests` has the method and target of each request, and whether it had the password.

    A tunnel ends in this server, with `tls`. A query `?http…` is answered with a redirect.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.2", 0), _Responder, bind_and_activate=False)
        self.socket.bind(self.server_address)  # HTTPServer would look up the address in the DNS.
        self.server_activate()
        self.url = f"http://127.0.0.2:{self.socket.getsockname()[1]}"
        self.requests: list[tuple[str, bool]] = []
        self.tls: ssl.SSLContext | None = None
        self.injected = b""


class _Responder(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        proxy = self.server
        assert isinstance(proxy, RecordingProxy)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        has_login = self.headers.get("Proxy-Authorization") == LOGIN
        proxy.requests.append((f"{self.command} {self.path}", has_login))
        if not has_login and not self.path.startswith("/"):
            self.wfile.write(b"HTTP/1.0 407 Login\r\n\r\n")
        elif self.command == "CONNECT" and proxy.tls:
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + proxy.injected)
            with suppress(OSError), proxy.tls.wrap_socket(self.request, server_side=True) as tunnel:
                _Responder(tunnel, self.client_address, proxy)
        elif (query := urlsplit(self.path).query).startswith("http"):
            self.wfile.write(f"HTTP/1.0 302 Found\r\nLocation: {query}\r\n\r\n".encode())
        else:
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 512\r\n\r\n" + CONTENT)

    do_POST = do_HEAD = do_CONNECT = do_GET


@contextmanager
def recording_proxy() -> Iterator[RecordingProxy]:
    """Run a proxy during the block."""
    with RecordingProxy() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
