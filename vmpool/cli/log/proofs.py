"""The option --proof of `vmpool audit`, which saves an inclusion proof for each listed event."""

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Final

import typer

from shared.process.files import PRIVATE_FILE, write_atomically
from vmpool.client.errors import ApiError, OperationError, wrap_os_error
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient

PROOF_SUFFIX: Final = ".tlog-proof"
LIMITS_OF_PROOFS: Final = (
    "A proof shows that its event is in the log. It does not show that no event was left out."
)

ProofOption = Annotated[
    Path | None,
    typer.Option(
        "--proof",
        metavar="DIR",
        help="Save an inclusion proof for each event in this directory, for `vmpool log verify`.",
    ),
]


def write_proofs(
    client: PoolClient, sequences: Iterable[int], directory: Path, terminal: Terminal
) -> None:
    """Save the proof of each event as SEQUENCE.tlog-proof in `directory`, which is created.

    The pool refuses the proof of an event that contains a secret. Such events are reported, and the
    other proofs are still saved.

    Raises:
        OperationError: A file cannot be written, the leader is too old, or a proof was refused.
        ApiError: The user may not request proofs, or the leader cannot create them now.
    """
    saved, refused = 0, []
    with wrap_os_error(f"cannot write to {directory}"):
        directory.mkdir(parents=True, exist_ok=True)
    for sequence in sequences:
        proof = _fetch_proof(client, sequence)
        if proof is None:
            refused.append(str(sequence))
            continue
        with wrap_os_error(f"cannot write to {directory}"):
            write_atomically(
                directory / f"{sequence:012}{PROOF_SUFFIX}", proof.encode(), mode=PRIVATE_FILE
            )
        saved += 1
    terminal.print_note(f"proofs saved in {directory}: {saved}. {LIMITS_OF_PROOFS}")
    if refused:
        raise OperationError(
            f"these events have no proof, because it would disclose a secret: {', '.join(refused)}"
        )


def _fetch_proof(client: PoolClient, sequence: int) -> str | None:
    """Return the text of an event's proof, or None if the event contains a secret."""
    try:
        return str(client.call("event.get_proof", str(sequence)))
    except ApiError as error:
        if error.code != "VALUE_NOT_SUPPORTED":
            raise
        return None
