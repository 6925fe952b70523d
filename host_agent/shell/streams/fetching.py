"""Downloads an import's content from another host, for direct host-to-host transfers."""

import http.client
import os
import socket
import ssl
import threading
from http import HTTPStatus
from typing import Any, Final, cast
from urllib.parse import urlsplit

from host_agent.shell.streams.stream import ImportStream, Stream
from host_agent.shell.streams.zero_copy import NICENESS, STALL_TIMEOUT_S
from shared.network.sockets import enable_keepalive
from shared.xenapi.errors import VdiIoError

_CONNECT_TIMEOUT_S: Final = 10.0


class _ResponseAsRequest:
    """Adapts another host's HTTP response, so that a stream can read it like a request."""

    path = ""

    def __init__(self, response: http.client.HTTPResponse, connection: socket.socket) -> None:
        self.headers = response.headers
        self.rfile = response.fp
        self.connection = connection


def fetch(
    stream: ImportStream, url: str, context: ssl.SSLContext | None, address: str = ""
) -> None:
    """Start a thread that downloads `url` into the stream's target, and return immediately.

    The thread reports success or failure through `stream.on_end`.

    `context` is used for an `https` URL. The thread runs with a lower priority. A failed
    connection, or an HTTP status other than 200, is reported as VdiIoError.

    The connection goes to `address`, if that is set. The server's certificate must be valid for the
    host in `url` in any case.
    """
    threading.Thread(target=_fetch, args=(stream, url, context, address), daemon=True).start()


def _fetch(stream: ImportStream, url: str, context: ssl.SSLContext | None, address: str) -> None:
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
    try:
        client = _connect(url, context, address)
    except OSError as error:
        stream.on_end(VdiIoError(f"{address or urlsplit(url).netloc}: {error}"), False)
        return
    with client.sock as connection:
        try:
            client.request("GET", urlsplit(url).path, headers={"Connection": "close"})
            response = client.getresponse()
        except (OSError, http.client.HTTPException) as error:
            stream.on_end(VdiIoError(f"{urlsplit(url).netloc}: {error}"), False)
            return
        # The socket stays open until the response is closed too, and the sender would wait for it.
        with response:
            if response.status != HTTPStatus.OK:
                stream.on_end(
                    VdiIoError(
                        f"{urlsplit(url).netloc} responded with HTTP status {response.status}"
                    ),
                    False,
                )
                return
            # Bypass ImportStream.run, which would send an HTTP response at the end.
            Stream.run(stream, cast("Any", _ResponseAsRequest(response, connection)))


def _connect(url: str, context: ssl.SSLContext | None, address: str) -> http.client.HTTPConnection:
    parts = urlsplit(url)
    assert parts.hostname is not None, "the URL has a host name or address"
    client = http.client.HTTPConnection(
        address or parts.hostname, parts.port, timeout=_CONNECT_TIMEOUT_S
    )
    client.connect()
    if parts.scheme == "https":
        # A failed handshake closes the socket.
        context = context or ssl.create_default_context()
        client.sock = context.wrap_socket(client.sock, server_hostname=parts.hostname)
    client.sock.settimeout(STALL_TIMEOUT_S)
    enable_keepalive(client.sock)
    return client
