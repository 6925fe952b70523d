"""Shows which local disks an evacuation would copy, and what a removal would lose.

The pool computes both lists, and refuses any loss that the user has not confirmed.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import typer

from shared.process.control_characters import sanitize_line
from vmpool.client.errors import OperationError
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient

Preview = Sequence[Mapping[str, str]]
# The API methods that can lose data, each with its preview and that preview's further arguments.
_LOSS_PREVIEWS: Final = {
    "SR.forget": ("SR.preview_forget",),
    "pool.eject": ("host.preview_removal", "default"),
    "host.destroy": ("host.preview_removal", "none"),
}


def fetch_losses(client: PoolClient, method: str, *arguments: Any) -> Preview:
    """Return what the pool would lose with this API call, for a caller that will confirm it.

    A leader that could not check the confirmation refuses this preview, before anything changes.

    Raises:
        OperationError: the pool would refuse one of the losses.
    """
    losses = list(client.call(*_preview_call(method, arguments), []))
    if blocker := next((loss["blocker"] for loss in losses if "blocker" in loss), ""):
        raise OperationError(blocker)
    return losses


def ids_of(losses: Preview) -> list[str]:
    """Return the parameter `confirmed` for the call whose preview the user has seen."""
    return [loss["id"] for loss in losses]


def list_copies(client: PoolClient, preview: Preview) -> str:
    """Print the result of host.preview_evacuation, and return its summary; "" if it is empty."""
    copies, ejected = ([x for x in preview if x["action"] == name] for name in ("copy", "eject"))
    if ejected:
        print_list("To eject:", (x["text"] for x in ejected))
    if not copies:
        return "These CDs will be ejected." if ejected else ""
    names = {ref: client.call("host.get_name_label", ref) for ref in {x["host"] for x in copies}}
    lines = (f"{x['text']}: {format_size(int(x['size']))} to {names[x['host']]}" for x in copies)
    print_list("To move, with their snapshots:", lines)
    total = format_size(sum(int(copy["size"]) for copy in copies))
    return f"About {total} will be copied, and these disks do not move back automatically."


def list_losses(losses: Preview) -> str:
    """Print the result of a preview of losses, and return its summary; "" if it is empty."""
    if not losses:
        return ""
    print_list("The pool will lose:", (loss["text"] for loss in losses))
    return "The objects that are listed as lost become inaccessible. Their data is not erased."


def list_losses_of(client: PoolClient, method: str, *arguments: Any) -> str:
    """Print what the pool would lose with this API call, and return the summary; "" if nothing."""
    if method not in _LOSS_PREVIEWS:
        return ""
    return list_losses(client.call(*_preview_call(method, arguments)))


def _preview_call(method: str, arguments: Sequence[Any]) -> tuple[Any, ...]:
    preview, *defaults = _LOSS_PREVIEWS[method]
    given = arguments[: 2 if method == "pool.eject" else 1]  # A confirmation may follow.
    return preview, *given, *defaults[len(given) - 1 :]


def print_list(heading: str, lines: Iterable[str]) -> None:
    """Print a heading and indented lines to standard error."""
    typer.echo("\n  ".join((heading, *map(sanitize_line, lines))), err=True)
