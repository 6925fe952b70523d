"""Applies the pool's event consumers to the nats-servers of `vmpool up`.

On an installed pool, the machine service does this (machine/jobs/consumers.py).
"""

import asyncio
import os
import signal
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from shared.process.periodic_jobs import periodic
from shared.process.supervision import Child
from shared.protocol.machine_login import MachineLogin
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import options_from_directory, resolve_target
from vmpool.machine.config.one_machine import NATS_SERVER, PoolOnOneMachine
from vmpool.machine.jobs.consumers import fetch_consumer_changes

POLL_INTERVAL_S: Final = 2.0
# Short, because `vmpool up` cannot exit during a call.
RESPONSE_TIMEOUT_S: Final = 3.0
# nats-server 2.15.1 activates the imports of a new account only at the second reload.
RELOADS_PER_CHANGE: Final = 2


class ConsumerAccounts:
    """Keeps the consumers' accounts up to date on those of `children` that are nats-servers."""

    def __init__(self, pool: PoolOnOneMachine, children: Iterable[Child]) -> None:
        target = resolve_target(options_from_directory(pool.directory))
        target = replace(target, machine=MachineLogin(pool.plan.machine_secret))
        commands = [pool.command_lines(x.name)[NATS_SERVER] for x in pool.plan.master_machines]
        self._pool = pool
        self._client = PoolClient(target, response_timeout_s=RESPONSE_TIMEOUT_S)
        self._servers = [child for child in children if child.argv in commands]
        self._reloads_left = 0

    @periodic("event consumers", every_s=POLL_INTERVAL_S, expected=(OSError,))
    async def update(self) -> None:
        """Rewrite nats.conf if the consumers have changed, and reload the servers if that is due."""
        with suppress(ClientError):  # There is no leader at the moment.
            await asyncio.to_thread(self._rewrite)
        if self._reloads_left:
            self._reloads_left -= 1
            for pid in filter(None, (server.pid for server in self._servers)):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGHUP)

    def _rewrite(self) -> None:
        plan = self._pool.plan
        if (changed := fetch_consumer_changes(self._client, plan)(plan)) != plan:
            self._pool = self._pool.with_accounts(changed)
            self._reloads_left = RELOADS_PER_CHANGE
