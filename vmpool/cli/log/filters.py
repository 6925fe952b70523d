"""The options --category and --outcome, which `vmpool audit`, `events` and `log export` share."""

from collections.abc import Iterable
from typing import Annotated

import typer

from vmpool.client.errors import UsageError

CategoryFilter = Annotated[
    list[str] | None,
    typer.Option(
        "--category",
        metavar="CATEGORY",
        help="Filter by category: authentication, authorization, data-access (including denied "
        "attempts), change or system. Separate several with commas.",
        show_default=False,
    ),
]
OutcomeFilter = Annotated[
    list[str] | None,
    typer.Option(
        "--outcome",
        metavar="OUTCOME",
        help="Filter by outcome: success, failure, denied or requested. Separate several with commas.",
        show_default=False,
    ),
]


def parse_choices(option: str, given: list[str] | None, choices: Iterable[str]) -> list[str]:
    """Return the values of an option that may be repeated, and may have comma-separated values.

    Raises:
        UsageError: A value is not one of `choices`.
    """
    allowed = list(choices)
    values = [x.strip().lower().replace(" ", "-") for each in given or () for x in each.split(",")]
    for value in values:
        if value not in allowed:
            raise UsageError(f"invalid {option} {value!r}: use {', '.join(allowed)}")
    return values
