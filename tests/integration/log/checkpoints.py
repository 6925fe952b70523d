"""Signs checkpoints of a test log, and archives them."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer

from pool_master.core.log.hash_chain import hash_of
from pool_master.shell.log.integrity.checkpoints import Checkpoint, sign_checkpoint
from shared.messaging.nkeys import Nkey
from tests.integration.log.histories import EVENTS_EACH, TOPICS, history

KEY = Nkey.generate()
RECORDS = history()
NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)


def checkpoint(record: int, key: Nkey = KEY) -> Checkpoint:
    """Return a signed checkpoint of the unmodified log at position `record`."""
    return sign_checkpoint(
        Checkpoint(
            pool=TOPICS.pool,
            master="master1",
            time=NOON,
            record=record,
            event=record * EVENTS_EACH,
            hash=hash_of(RECORDS[record - 1]).hex(),
            key="",
        ),
        key,
    )


@contextmanager
def archive() -> Iterator[tuple[str, list[bytes]]]:
    """An HTTP server that keeps what is posted to it; give its URL, and that."""
    posted: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posted.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Say nothing."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", posted
        finally:
            server.shutdown()
