"""The QUIESCED column in tables of restore points."""

from typing import Final

from rich.text import Text

from shared.xenapi.enums import Quiescence

_LABELS: Final[dict[str, str]] = {
    Quiescence.QUIESCED: "yes",
    Quiescence.DISABLED: "no",
    Quiescence.UNAVAILABLE: "no",
}


def quiescence_cell(quiescence: str) -> Text:
    """Return the table cell for a value of `Quiescence`."""
    style = "yellow" if quiescence == Quiescence.FAILED else ""
    return Text(_LABELS.get(quiescence, str(quiescence)), style)
