"""The provider's API client, whose calls have their effect once, whichever response is lost.

Getters and setters are repeated. Every other change runs as a task, whose idempotency key makes a
repeated request return the first task.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from threading import Event
from typing import Any, Final

from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError, ClientError, NotFound, is_leader_unavailable
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import LEADER_RETRY_DELAY_S, LEADER_WAIT_TIMEOUT_S, PoolClient
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import Target
from vmpool.client.tasks import run_task

# Long operations are tasks, so a longer silence means that the server hangs.
RESPONSE_TIMEOUT_S: Final = 60.0
# Long enough for an election, but a wrong address is reported soon.
FIRST_LOGIN_TIMEOUT_S: Final = 15.0
# How much longer a change of a resource waits for an unavailable pool. A finished task expires after
# 65 minutes, and a repeated request would then be executed again.
OUTAGE_GRACE_PERIOD_S: Final = 3_000.0
_REPEATABLE_PREFIXES: Final = ("get_", "ha_get_", "assert_", "set_", "remove_")
# A surplus task is harmless, and expires. A key that is added twice is no error.
_REPEATABLE_METHODS: Final = ("task.create", "task.add_to_other_config", "VM.add_to_other_config")
# Every role for the whole pool has this permission, and no scoped role has it.
_POOL_WIDE_PERMISSION: Final = "session.create_historical"


class Session(PoolClient):
    """A client for one operation at a time.

    Attributes:
        warnings: the operation's messages for the user.
        interrupted: is set once the user has pressed Ctrl-C.
    """

    def __init__(self, target: Target, interrupted: Event) -> None:
        super().__init__(target, response_timeout_s=RESPONSE_TIMEOUT_S)
        self.interrupted = interrupted
        self.progress = BackgroundProgress()
        self.warnings: list[str] = []
        self._is_changing = False

    @contextmanager
    def outlasting_outages(self) -> Iterator[None]:
        """Wait for an unavailable pool in the block, until Ctrl-C or OUTAGE_GRACE_PERIOD_S.

        The pool may complete a request without its client. Only its result lets the state record
        the new objects.
        """
        self._is_changing = True
        try:
            yield
        finally:
            self._is_changing = False

    def extends_leader_wait(self, overdue_s: float) -> bool:
        """Return whether `outlasting_outages` is in effect. A cleanup does not wait again."""
        self._is_changing &= overdue_s < OUTAGE_GRACE_PERIOD_S
        return self._is_changing and not self.interrupted.is_set()

    def connect(self) -> None:
        """Log in for the first time."""
        self._repeat(self.login, FIRST_LOGIN_TIMEOUT_S)

    def call(self, method: str, *parameters: Any) -> Any:
        """Call an API method, and wait for a new leader wherever that is safe."""
        send = partial(super().call, method, *parameters)
        with self._lock:
            verb = method.partition(".")[2]
            if verb.startswith(_REPEATABLE_PREFIXES) or method in _REPEATABLE_METHODS:
                try:
                    return self._repeat(send)
                except ApiError as error:
                    if error.code != "MAP_DUPLICATE_KEY":
                        raise
                    return ""  # An earlier attempt has added the key.
            if self._session is None:
                self._repeat(self.login)
            return send()

    def run(self, method: str, *parameters: Any) -> str:
        """Run an API method as a task, and return its result."""
        return run_task(self, self.progress, method, *parameters, label=method).value

    def apply(self, changes: Changes) -> None:
        """Make the changes in one task, if there are any."""
        if changes:
            self.run(*changes.call)

    def ref(self, class_name: str, uuid: str) -> str:
        """Return the reference for a UUID, or raise `NotFound`. A name never matches."""
        if ref := find_by_uuid(self, class_name, uuid):
            return ref
        raise NotFound(
            f"there is no {class_name} with the UUID {uuid!r}: use a complete UUID, such as the "
            "`id` of a resource or data source"
        )

    def sees_all_vms(self) -> bool:
        """Return whether the user has a role for the whole pool (I32)."""

        def fetch_permissions() -> Any:
            self.call("pool.get_all")  # This renews an expired session.
            return self._request("session.get_rbac_permissions", [self._session.handle], "")

        permissions = self._repeat(fetch_permissions)  # The list is empty for a pool-admin.
        return not permissions or _POOL_WIDE_PERMISSION in permissions

    def _repeat(self, attempt: Callable[[], Any], timeout_s: float = 0.0) -> Any:
        deadline = 0.0
        while True:
            try:
                return attempt()
            except ClientError as error:
                deadline = deadline or time.monotonic() + (timeout_s or LEADER_WAIT_TIMEOUT_S)
                overdue_s = time.monotonic() - deadline
                is_overdue = overdue_s > 0 and not self.extends_leader_wait(overdue_s)
                if not is_leader_unavailable(error) or is_overdue:
                    raise
            self.disconnect()
            time.sleep(LEADER_RETRY_DELAY_S)
