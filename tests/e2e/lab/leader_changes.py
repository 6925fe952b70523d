"""A client of an installed pool that keeps working when the leader changes."""

import ssl
import xmlrpc.client
from collections.abc import Callable
from typing import Any

import XenAPI

from tests.e2e.lab.pools import target_of
from tests.support.cluster import TRANSIENT_ERRORS
from tests.support.lab.booted import BootedMachine
from tests.support.pool import MASTER_UNAVAILABLE_ERRORS, until

UPDATE_S_MAX = 1_800.0


class Pool:
    """The pool's machines, as seen by a client that knows their addresses."""

    def __init__(self, machines: list[BootedMachine]) -> None:
        self.machines = machines
        self.target = target_of(machines)

    def calling(self, call: Callable[[Any], Any]) -> Any:
        """Make a XenAPI call to the current leader, retrying until it responds."""
        answers = until(lambda: self._answers(call), what="the pool responds")
        return answers[0]

    def _answers(self, call: Callable[[Any], Any]) -> list[Any]:
        tls = ssl.create_default_context(cafile=self.target.ca_file)
        for server in self.target.servers:
            session = XenAPI.Session(server, xmlrpc.client.SafeTransport(context=tls))
            try:
                session.xenapi.login_with_password(
                    self.target.user, self.target.password, "2.21", "vmpool-tests"
                )
                return [call(session.xenapi)]
            except MASTER_UNAVAILABLE_ERRORS as error:
                if isinstance(error, XenAPI.Failure) and error.details[0] not in TRANSIENT_ERRORS:
                    raise
            finally:
                session("close")()
        return []

    def leader(self) -> BootedMachine:
        """The machine whose master leads."""
        masters = self.calling(lambda x: x.pool.get_masters())
        (name,) = (name for name, master in masters.items() if master["state"] == "leader")
        return next(machine for machine in self.machines if machine.name == name)


def has_ended(xenapi: Any) -> bool:
    (update,) = (pool["software_update"] for pool in xenapi.pool.get_all_records().values())
    assert not update.get("error"), update
    return not update
