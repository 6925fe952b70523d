"""Lets a destructive call refuse every loss that its caller has not confirmed.

The pool can change between a preview and the call, so only the call's decision can compare the two.
Each entry of a preview has an `id`, and the call takes the IDs that the user has seen. XenAPI
clients omit that parameter, which accepts any loss.

See docs/design/api.md#confirmed-losses.
"""

from collections.abc import Iterable
from typing import Final

from pool_master.core.rules.formatting import join_truncated
from pool_master.core.schema.datamodel import StringMap
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import derive

# The IDs of the losses that a caller has confirmed, or None if it accepts any loss.
Confirmed = tuple[str, ...] | None
LOSSES_NAMED_MAX: Final = 5


def loss_id(kind: str, ref: str) -> str:
    """Return the ID of a loss. It is short, so that thousands fit into a request and an event."""
    return derive(ref, kind).replace("-", "")[:16]


def unconfirmed(losses: Iterable[StringMap], confirmed: Iterable[str]) -> tuple[StringMap, ...]:
    """Return the entries of a preview whose IDs are not in `confirmed`."""
    ids = set(confirmed)
    return tuple(loss for loss in losses if loss["id"] not in ids)


def assert_confirmed(losses: Iterable[StringMap], confirmed: Confirmed, refused: str) -> None:
    """Raise OperationNotAllowed for an unconfirmed loss. A loss without an ID needs no confirmation.

    A loss with a `blocker` cannot be confirmed. `refused` starts the error's text, such as "host1
    was not removed".
    """
    losses = tuple(losses)
    if blocker := next((loss["blocker"] for loss in losses if "blocker" in loss), ""):
        raise OperationNotAllowed(f"{refused}, because {blocker}")
    further = () if confirmed is None else unconfirmed(losses, ("", *confirmed))
    if further:
        names = join_truncated([loss["text"] for loss in further], LOSSES_NAMED_MAX)
        raise OperationNotAllowed(
            f"{refused}, because you have not confirmed the loss of {names}: repeat the action, and"
            " confirm the current list"
        )
