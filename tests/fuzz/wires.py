"""Fuzz targets for raw bytes at the masters' HTTP port and at the hosts.

Each input must be answered or refused.
"""

import asyncio
import logging
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from host_agent.core.control.decoding import read_commands
from pool_master.core.log.hash_chain import EMPTY_TAIL, UnsealedRecord, seal, verify_next
from pool_master.shell.http.calls import WireError
from pool_master.shell.http.jsonrpc import parse as parse_json
from pool_master.shell.http.xmlrpc import parse as parse_xml
from pool_master.shell.server.protocol import HttpLimits
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import CommandBatch, HostCommand, LeaseReply, ReportBatch
from shared.protocol.requests.console import ConsoleMessage, ConsoleResponse
from tests.fuzz.inputs import damaged, text, value_of
from tests.support.http import TIMEOUT_S, FakeApi, raw, serving

# Short timeouts for clients that send less than they announced, or that wait for more.
LIMITS: Final = HttpLimits(request_read_timeout_s=0.02, idle_timeout_s=0.02)
CALL: Final = (
    b"<?xml version='1.0'?><methodCall><methodName>VM.get_all</methodName><params><param><value><string>OpaqueRef:1"
    b"</string></value></param><param><value><struct><member><name>a</name><value><array><data><value><int>1</int>"
    b"</value></data></array></value></member></struct></value></param></params></methodCall>"
)
JSON_CALL: Final = b'{"jsonrpc":"2.0","method":"VM.get_all","params":["OpaqueRef:1",{"a":[1,2.5,true,null]}],"id":1}'
RECORD: Final = seal(
    UnsealedRecord(term=1, first_sequence=1, previous_hash=bytes(32), events=[["VmHalted", 1]])
)
PATHS: Final = (
    *(
        "/",
        "/jsonrpc",
        "/ui/",
        "/ui/../../pyproject.toml",
        "/ui/%2e%2e/%2e%2e/etc/passwd",
        "/metrics",
    ),
    *("/health", "/console?ref=x", "/%00", "//", "*", "http://x/", "/ui/main.js"),
)
HEADERS: Final = (
    *("Content-Length: 5", "Content-Length: -1", "Content-Length: 99999999999999999999"),
    *("Transfer-Encoding: chunked", "Transfer-Encoding: chunked, identity", "Expect: 100-continue"),
    *(
        "Connection: Upgrade\r\nUpgrade: websocket",
        "Sec-WebSocket-Key: x",
        "Sec-WebSocket-Version: 13",
    ),
    *(
        "Authorization: Basic =",
        "Authorization: Bearer \xff",
        "Cookie: session_id=%",
        "Range: bytes=9-1",
    ),
    *("Origin: null", "Connection: close", "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c"),
)


def decode_anything(chance: random.Random) -> None:
    """Read damaged calls, messages and records: each is read or refused by the error that is meant for it."""
    for parse, call in ((parse_xml, CALL), (parse_json, JSON_CALL)):
        with suppress(WireError):
            parse(damaged(chance, call))
    read_commands(damaged(chance, encode(CommandBatch(commands=(value_of(chance, HostCommand),)))))
    for kind in (ReportBatch, LeaseReply, ConsoleMessage, ConsoleResponse):
        data = encode(value_of(chance, kind))
        with suppress(DecodeError):
            decode(damaged(chance, data), kind)  # type: ignore[arg-type]  # a union
    verify_next(EMPTY_TAIL, 1, damaged(chance, RECORD))


class Asked:
    """A running HTTP server, to which each input is a connection of its own."""

    def __init__(self) -> None:
        self.defects: list[str] = []
        self._loop = asyncio.new_event_loop()
        self._serving = serving(FakeApi(), LIMITS)
        self._server = self._loop.run_until_complete(self._serving.__aenter__())

    def send_anything(self, chance: random.Random) -> None:
        """Send a request that is damaged or unusual: it is answered, and the connection closes."""
        body = chance.choice((b"", CALL, JSON_CALL, damaged(chance, CALL)))
        lines = [
            f"{chance.choice(('GET', 'POST', 'PUT', 'CONNECT', 'OPTIONS'))} {_path(chance)} HTTP/1.1"
        ]
        lines += ["Host: x", *chance.choices(HEADERS, k=chance.randrange(4))]
        if chance.random() < 0.7:
            lines.append(f"Content-Length: {len(body)}")
        request = "\r\n".join(lines).encode("latin-1", "replace") + b"\r\n\r\n" + body
        if chance.random() < 0.4:
            request = damaged(chance, request)
        self._loop.run_until_complete(self._send(request))
        assert not self.defects, f"{request[:2_000]!r}\n{self.defects[0]}"

    async def _send(self, request: bytes) -> None:
        async with raw(self._server.port) as client:
            with suppress(ConnectionError):
                await client.send(request)
                async with asyncio.timeout(TIMEOUT_S):
                    await client.reader.read()

    def close(self) -> None:
        """Stop the server."""
        self._loop.run_until_complete(self._serving.__aexit__(None, None, None))
        self._loop.close()


def _path(chance: random.Random) -> str:
    usual = chance.choice(PATHS)
    return usual if chance.random() < 0.8 else f"{usual}{text(chance)}"[:3_000]


class _Listener(logging.Handler):
    def __init__(self, defects: list[str]) -> None:
        super().__init__(logging.ERROR)
        self._defects = defects

    def emit(self, record: logging.LogRecord) -> None:
        self._defects.append(logging.Formatter().format(record))


@contextmanager
def asked_server() -> Iterator[Asked]:
    """Run a server for the block; what it logs as an error is a defect."""
    asked = Asked()
    listener = _Listener(asked.defects)
    loggers = [logging.getLogger(name) for name in ("uvicorn.error", "asyncio")]
    for logger in loggers:
        logger.addHandler(listener)
    try:
        yield asked
    finally:
        for logger in loggers:
            logger.removeHandler(listener)
        asked.close()
