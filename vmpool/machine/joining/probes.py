"""Sends one short HTTPS request to each of many machines, most of which may be off."""

import contextlib
import http.client
import ssl
import time
from collections.abc import Iterable
from dataclasses import dataclass
from threading import Thread
from typing import Final

PROBE_TIMEOUT_S: Final = 3.0
RESPONSE_BYTES_MAX: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class Probe:
    """A request: a POST of `body`, or a GET if that is empty."""

    address: str
    port: int
    path: str
    body: bytes = b""


def send_probes(probes: Iterable[Probe], context: ssl.SSLContext) -> dict[Probe, tuple[int, bytes]]:
    """Send the requests concurrently, and return the status and body of each response.

    The call takes at most PROBE_TIMEOUT_S, however slowly a server responds.
    """
    responses: dict[Probe, tuple[int, bytes]] = {}

    def send(probe: Probe) -> None:
        connection = http.client.HTTPSConnection(
            probe.address, probe.port, timeout=PROBE_TIMEOUT_S, context=context
        )
        failures = (OSError, UnicodeError, http.client.HTTPException)
        with contextlib.closing(connection), contextlib.suppress(*failures):
            connection.request("POST" if probe.body else "GET", probe.path, probe.body)
            response = connection.getresponse()
            responses[probe] = response.status, response.read(RESPONSE_BYTES_MAX)

    threads = [Thread(target=send, args=(probe,), daemon=True) for probe in probes]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + PROBE_TIMEOUT_S
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return responses.copy()
