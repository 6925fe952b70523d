"""The password and the sessions of the users that tests create."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import XenAPI

from tests.support.pool import RunningPool

PASSWORD = "correct horse"


@contextmanager
def logged_in(pool: RunningPool, name: str, password: str) -> Iterator[Any]:
    session = XenAPI.Session(pool.server)
    try:
        session.xenapi.login_with_password(name, password, "2.21", "tests")
        yield session.xenapi
    finally:
        session("close")()
