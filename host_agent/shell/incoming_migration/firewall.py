"""Uses nftables to open the migration data ports only to hosts that are sending a guest."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from host_agent.core.incoming_migration.ports import firewall_rules
from host_agent.shell.ports.cleanups import Cleanups
from shared.process.programs import run_for_error
from shared.protocol.cleanups import Cleanup, CleanupKind

NFT: Final = ("nft",)
NFT_TIMEOUT_S: Final = 10.0
_CLEANUP: Final = Cleanup(kind=CleanupKind.MIGRATION_FIREWALL)


class MigrationPorts:
    """The firewall for this host's migration data ports.

    If nftables is unavailable, the ports stay open to every machine of the pool.
    """

    def __init__(self, command: Sequence[str] = NFT, *, cleanups: Cleanups | None = None) -> None:
        self._cleanups = cleanups or Cleanups()
        self._command = command
        self._sources: Counter[str] = Counter()
        self._lock = asyncio.Lock()

    async def apply_rules(self) -> None:
        """Close the ports to all addresses except those that are currently sending a guest.

        After a failure, the rules are loaded again in the background.
        """
        with self._cleanups.attempt(_CLEANUP):
            await self._load_rules()
            return
        self._cleanups.retry(_CLEANUP, self._load_rules)

    async def _load_rules(self) -> None:
        async with self._lock:
            error = await asyncio.to_thread(self._run_nft, firewall_rules(+self._sources))
        if error:
            raise OSError(error)

    @asynccontextmanager
    async def open_to(self, source: str) -> AsyncIterator[None]:
        """Open the ports to the IP address `source` while the block runs."""
        self._sources[source] += 1
        try:
            await self.apply_rules()
            yield
        finally:
            self._sources[source] -= 1
            await self.apply_rules()

    def _run_nft(self, text: str) -> str:
        """Load a ruleset with `nft`, and return the error message, or "" on success."""
        return run_for_error([*self._command, "-f", "-"], timeout_s=NFT_TIMEOUT_S, input=text)
