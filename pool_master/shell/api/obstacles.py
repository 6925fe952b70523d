"""Removes the obstacles of a client's call: background merges, or too many images.

See docs/design/storage.md#merges.
"""

from contextlib import suppress
from functools import partial

from pool_master.core.log.events import Actor
from pool_master.core.rules.storage.merges import cancel_blocking_merges
from pool_master.core.storage.sr import forget_some_images
from pool_master.shell.log.writer import Proposal, Writer
from shared.xenapi.errors import SrHasManyImages, XenApiError
from shared.xenapi.refs import SrRef


async def remove_obstacle(error: XenApiError, writer: Writer, actor: Actor) -> None:
    """Remove the cause of `error` if the pool can, so that the retry of `actor`'s call succeeds."""
    if not isinstance(error, SrHasManyImages):
        await cancel_merges_for(error, writer)
        return
    forget = partial(forget_some_images, ref=SrRef(error.blocking_object))
    with suppress(XenApiError):  # The retry reports the error.
        while forget(writer.pool):
            command_id = f"forget/{error.blocking_object}/{writer.term}/{writer.tail.position}"
            context = writer.context(command_id, "SR.forget", actor)
            if not await writer.submit(Proposal.from_context(context, forget)):
                return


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
