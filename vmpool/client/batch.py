"""Selects several VMs for a command, and continues with the others if one fails."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from shared.xenapi.tags import matches_tags
from vmpool.client.alerts import describe_error
from vmpool.client.errors import (
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    UsageError,
    is_leader_unavailable,
)
from vmpool.client.lookup import find
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import NO_SNAPSHOTS, read_vms


def require_selection(names: Sequence[str] | None, tags: Sequence[str] | None) -> None:
    """Raise `UsageError` if a command has neither VM arguments nor `--tag`."""
    if not (names or tags):
        raise UsageError("specify at least one VM, or select VMs with --tag")


def select_vms(
    client: PoolClient,
    terminal: Terminal,
    names: Sequence[str] | None,
    tags: Sequence[str] | None,
    *,
    states: Collection[str] = (),
) -> dict[str, str]:
    """Return the names of the VMs that a command's arguments and `--tag` select, by reference.

    A tag selects no templates and snapshots.

    Args:
        states: The power states in which the command applies. A VM that only a tag selects is
            skipped with a note if it has another state. By default, no VM is skipped.

    Raises:
        NotFound: A name or a tag matches no VM.
    """
    selected = {find(client, "VM", name): name for name in names or ()}
    if not tags:
        return selected
    kinds = ("is_a_template", "is_control_domain")
    table = read_vms(client, ("name_label", "power_state", "tags", *kinds), NO_SNAPSHOTS)
    guests = {ref: vm for ref, vm in table.items() if not any(vm[kind] for kind in kinds)}
    for tag in tags:
        if not any(matches_tags(vm["tags"], [tag]) for vm in guests.values()):
            raise NotFound(f"no VM has the tag {tag!r}. Upper and lower case differ")
    for ref, vm in sorted(guests.items(), key=lambda item: item[1]["name_label"]):
        if ref in selected or not matches_tags(vm["tags"], tags):
            continue
        if not states or vm["power_state"] in states:
            selected[ref] = vm["name_label"]
        else:
            terminal.print_note(
                f"Skipping {vm['name_label']}, which is {vm['power_state'].lower()}."
            )
    return selected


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
