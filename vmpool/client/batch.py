"""Runs a command on several objects, and continues with the others if one fails."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from vmpool.client.alerts import describe_error
from vmpool.client.errors import ClientError, Interrupted, OperationError, is_leader_unavailable
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient


@dataclass(frozen=True, slots=True)
class Batch:
    """Collects the failures of a command that acts on `size` objects.

    If there is only one object, its error is raised unchanged.
    """

    client: PoolClient
    terminal: Terminal
    size: int
    failed: list[str] = field(default_factory=list)

    @contextmanager
    def item(self, name: str) -> Iterator[None]:
        """Catch a `ClientError` in the block, print it with `name`, and record the failure.

        The error is re-raised if the batch has only one object, if the user interrupted the
        command, or if the leader is unavailable.
        """
        try:
            yield
        except ClientError as error:
            if self.size == 1 or isinstance(error, Interrupted) or is_leader_unavailable(error):
                raise
            self.terminal.print_note(f"{name}: {describe_error(self.client, error)}", "red")
            self.failed.append(name)

    def finish(self) -> None:
        """Raise an `OperationError` that names the failed objects, if there are any."""
        if self.failed:
            count = f"{len(self.failed)} of {self.size} VMs"
            raise OperationError(f"{count} failed (see the errors above): {', '.join(self.failed)}")
