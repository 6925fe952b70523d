"""Shows which local disks an evacuation would copy, and what a removal would lose.

The pool computes both lists. A leader that runs 0.2.0 has no previews, and copies no disks.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import typer

from shared.process.control_characters import sanitize_line
from vmpool.client.errors import ApiError
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient

Preview = Sequence[Mapping[str, str]]
# The API methods that can lose data, each with its preview and that preview's further arguments.
_LOSS_PREVIEWS: Final = {
    "SR.forget": ("SR.preview_forget",),
    "pool.eject": ("host.preview_removal", "default"),
    "host.destroy": ("host.preview_removal", "none"),
}


def fetch_preview(client: PoolClient, method: str, *arguments: Any) -> Preview | None:
    """Return the result of a preview method, or None if the leader lacks that method."""
    try:
        return list(client.call(method, *arguments))
    except ApiError as error:
        if error.code != "MESSAGE_METHOD_UNKNOWN":
            raise
        return None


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
    preview, *defaults = _LOSS_PREVIEWS[method]
    values = (*arguments, *defaults[len(arguments) - 1 :])
    return list_losses(fetch_preview(client, preview, *values) or ())


def print_list(heading: str, lines: Iterable[str]) -> None:
    """Print a heading and indented lines to standard error."""
    typer.echo("\n  ".join((heading, *map(sanitize_line, lines))), err=True)
