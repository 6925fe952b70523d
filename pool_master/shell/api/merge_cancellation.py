"""Cancels the background merges that a client's call is waiting for (ADR 64)."""

from contextlib import suppress
from functools import partial

from pool_master.core.rules.storage.merges import cancel_blocking_merges
from pool_master.shell.log.writer import Proposal, Writer
from shared.xenapi.errors import XenApiError


async def cancel_merges_for(error: XenApiError, writer: Writer) -> None:
    """Cancel the background disk merges that have caused `error`, if there are any.

    This does not wait for the merges to end. The caller waits, and then retries the rejected call.
    """
    if not cancel_blocking_merges(writer.pool, error):
        return
    context = writer.context(f"yield/{writer.term}/{writer.tail.position}", "merge cancellation")
    with suppress(XenApiError):  # The next rejection cancels them again.
        await writer.submit(
            Proposal.from_context(context, partial(cancel_blocking_merges, error=error))
        )
