"""Clients that load a real leader, and a probe that measures how long its event loop stalls."""

import asyncio
import http.client
import itertools
import os
import threading
import time
import xmlrpc.client
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import orjson

from bench.scale.cluster import FORK, RealisticCluster, child_process
from pool_master.core.api.classes import method_table
from tests.support.cluster import PASSWORD, USER
from tests.support.keys import client_tls, connection_to
from tests.support.pool import WAIT_TIMEOUT_S
from tests.support.realistic_pool import vm_name

# Only the beginning of a response is kept, because parsing the rest would take a core.
KEPT_BYTES: Final = 1 << 20
# How long a client follows the events, before it reads everything again as after a reconnection.
FOLLOW_S: Final = 20.0
EVENT_TIMEOUT_S: Final = 2.0
PAUSE_S: Final = 1.0
# Real clients have their own machines, so these must not take the masters' cores.
NICE: Final = 5
# Nearly the quota of one user.
LONG_POLLS: Final = 900
CONNECTS_AT_ONCE: Final = 150
LONG_POLL_WAIT_S: Final = 5.0
PROBE_INTERVAL_S: Final = 0.02


class CallFailed(Exception):
    """The leader has responded with an error."""


class Clients:
    """The clients of one leader. All log in as the same user, and each large read has a session.

    Attributes:
        durations_s: The duration of each completed piece of work, by its name.
        failures: The number of failed rounds, by error.
    """

    def __init__(self, cluster: RealisticCluster) -> None:
        self.durations_s: dict[str, list[float]] = {}
        self.failures = Counter[str]()
        self._server, self._stopping = cluster.server, threading.Event()
        self._session = cluster.log_in()
        (self._pool,) = self._call("pool.get_all")
        self._numbers = itertools.count()
        self._vms = cluster.size.vms - 1

    @contextmanager
    def running(self, rounds: Sequence[Callable[[], None]]) -> Iterator[None]:
        """Repeat each of `rounds` in a thread during the block, and let it finish afterwards."""

        def repeat(work: Callable[[], None]) -> None:
            os.nice(NICE)  # On Linux, this affects only this thread and those that it starts.
            while not self._stopping.is_set():
                try:
                    work()
                except (CallFailed, OSError, EOFError, http.client.HTTPException) as error:
                    self.failures[f"{work.__name__}: {error!r}"[:200]] += 1
                self._stopping.wait(PAUSE_S)

        with ThreadPoolExecutor(len(rounds)) as threads:
            repeating = [threads.submit(repeat, work) for work in rounds]
            try:
                yield
            finally:
                self._stopping.set()
        for each in repeating:
            each.result()

    def xen_orchestra(self) -> None:
        """Get a token, fetch the records of all classes concurrently, and follow the events."""
        methods = [name for name in method_table() if name.endswith(".get_all_records")]
        token = self._call("event.inject", "pool", self._pool)
        call = partial(self._call, session=self._log_in())
        with self._timed("reading all records"), ThreadPoolExecutor(len(methods)) as threads:
            list(threads.map(call, methods))
        deadline = time.monotonic() + FOLLOW_S
        while token and time.monotonic() < deadline and not self._stopping.is_set():
            token = (call("event.from", ["*"], token, EVENT_TIMEOUT_S) or {}).get("token")

    def first_event_from(self) -> None:
        with self._timed("the first event.from"):
            self._call("event.from", ["*"], "", EVENT_TIMEOUT_S, session=self._log_in())

    def records_as_xml(self) -> None:
        body = xmlrpc.client.dumps((self._log_in(),), "VM.get_all_records").encode()
        with self._timed("VM.get_all_records over XML-RPC"):
            if b"Success" not in (response := self._request("/", body))[:400]:
                raise CallFailed(response[:400])

    def prometheus(self) -> None:
        with self._timed("a Prometheus scrape"):
            self._request("/metrics", None)

    def long_polls(self) -> None:
        """Open LONG_POLLS connections, send a long poll on all at once, and wake them all."""
        token = self._call("event.from", ["pool"], "", 0.0)["token"]
        body = _encode_call("event.from", self._session, ["pool"], token, WAIT_TIMEOUT_S)
        request = b"POST /jsonrpc HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        host, _, port = self._server.removeprefix("https://").partition(":")
        connect = partial(asyncio.open_connection, host, port, ssl=client_tls())

        async def poll() -> None:
            streams: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
            try:
                while len(streams) < LONG_POLLS:
                    streams += await asyncio.gather(*(connect() for _ in range(CONNECTS_AT_ONCE)))
                for _, writer in streams:
                    writer.write(request)
                await asyncio.sleep(LONG_POLL_WAIT_S)
                self._call("event.inject", "pool", self._pool)
                for reader, _ in streams:
                    if b'"token"' not in (response := await reader.readuntil(b'"id":1')):
                        raise CallFailed(response[-100:])
            finally:
                for _, writer in streams:
                    writer.transport.abort()

        with self._timed(f"a burst of {LONG_POLLS} long polls"):
            asyncio.run(asyncio.wait_for(poll(), WAIT_TIMEOUT_S))

    def operator(self) -> None:
        """Take a snapshot of a VM, and restart the VM. The last VM is left to the web UI."""
        (vm, *_) = self._call("VM.get_by_name_label", vm_name(next(self._numbers) % self._vms))
        with self._timed("a snapshot and a restart"):
            self._call("VM.snapshot", vm, "new", [])
            self._call("VM.hard_reboot", vm)

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.durations_s.setdefault(name, []).append(time.monotonic() - began)

    def _log_in(self) -> str:
        return str(self._call("session.login_with_password", PASSWORD, session=USER))

    def _call(self, method: str, *values: Any, session: str = "") -> Any:
        """Make a JSON-RPC call, and return its result, or None if that is large."""
        content = self._request("/jsonrpc", _encode_call(method, session or self._session, *values))
        if len(content) >= KEPT_BYTES:
            return None
        if "error" in (response := orjson.loads(content)):
            raise CallFailed(method, response["error"])
        return response["result"]

    def _request(self, path: str, body: bytes | None) -> bytes:
        """Receive a whole response, and return its first KEPT_BYTES."""
        login = {"Authorization": f"Basic {b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"}
        with closing(connection_to(self._server, WAIT_TIMEOUT_S)) as connection:
            connection.request("POST" if body else "GET", path, body, {} if body else login)
            response = connection.getresponse()
            content = response.read(KEPT_BYTES)
            while response.read(KEPT_BYTES):
                pass
        if response.status != http.HTTPStatus.OK:
            raise CallFailed(path, response.status, content[:100])
        return content


def _encode_call(method: str, *values: Any) -> bytes:
    return orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": values})


@contextmanager
def probing_stalls(cluster: RealisticCluster) -> Iterator[Any]:
    """Yield a number whose `value` is an upper bound for the longest step of the leader's loop.

    A process polls /health. The value is the most CPU time, in seconds, that the leader's main
    thread has used between two responses. It includes garbage collections.
    """
    longest_s, server, pid = FORK.RawValue("d"), cluster.server, cluster.leader_pid

    def used_s() -> float:
        return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9

    def probe() -> None:
        connection, before_s = connection_to(server, WAIT_TIMEOUT_S), used_s()
        while True:
            try:
                connection.request("GET", "/health")
                connection.getresponse().read()
            except OSError, http.client.HTTPException:
                connection.close()
            now_s = used_s()
            longest_s.value, before_s = max(longest_s.value, now_s - before_s), now_s
            time.sleep(PROBE_INTERVAL_S)

    with child_process(probe):
        yield longest_s
