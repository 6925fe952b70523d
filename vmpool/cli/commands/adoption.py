"""`vmpool host adopt`: turns libvirt domains that the pool did not create into VMs.

A domain that cannot be adopted is listed with the reason, and is not changed.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Annotated, Any

import typer
from rich.text import Text

from vmpool.cli.vm.settings import AUTO_POWERON, enable_autostarts
from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError, NotFound, OperationError
from vmpool.client.lookup import find
from vmpool.client.options import HostName, JsonFlag, pool_session
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal, state_text, table
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient, add_names


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A libvirt domain that the pool did not create. The field names are JSON output keys.

    Attributes:
        obstacles: The reasons why the domain cannot be adopted.
        changes: The differences that the guest will see after its next start.
        new_srs: The directories of its disks that have to become SRs.
        vm: The reference of the resulting VM, or "" if the domain was not adopted.
    """

    name: str
    uuid: str
    power_state: str
    obstacles: tuple[str, ...]
    changes: tuple[str, ...]
    new_srs: tuple[str, ...]
    vm: str = ""


def adopt(
    context: typer.Context,
    host: HostName,
    *,
    vm: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Adopt only this domain, by name or UUID (repeatable)."),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Show which domains can be adopted, without adopting them."),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Adopt a host's existing libvirt domains as VMs, without stopping them."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "host", host)
        found = client.call("host.get_unknown_domains", ref)
        wanted = _select_domains(found, vm or [])
        rows = [_candidate(uuid, found[uuid]) for uuid in wanted]
        expected = {row.uuid for row in rows if vm or not row.obstacles}
        if not dry_run:
            rows = [_adopt_domain(client, terminal, ref, row, found[row.uuid]) for row in rows]
    if terminal.is_json:
        terminal.print_json(rows)
    elif not rows:
        terminal.print_text("This host has no unmanaged domains.")
    else:
        _print_candidates(terminal, rows, is_done=not dry_run)
    if not dry_run and (failed := [x.name for x in rows if x.uuid in expected and not x.vm]):
        raise OperationError(f"these domains could not be adopted: {', '.join(failed)}")


def _select_domains(found: dict[str, Any], names: Iterable[str]) -> list[str]:
    """Return the UUIDs of the domains with these names or UUIDs, without duplicates.

    `found` has the domains' reports by UUID. If `names` is empty, all UUIDs are returned, sorted by
    domain name.

    Raises:
        NotFound: A name matches no domain in `found`.
    """
    chosen = []
    for name in names:
        matches = [uuid for uuid, each in found.items() if name in {uuid, each["name_label"]}]
        if not matches:
            raise NotFound(f"the host has no unmanaged domain {name}")
        chosen += matches
    return list(dict.fromkeys(chosen)) or sorted(found, key=lambda uuid: found[uuid]["name_label"])


def _candidate(uuid: str, report: dict[str, str]) -> Candidate:
    return Candidate(
        name=report["name_label"],
        uuid=uuid,
        power_state=report["power_state"],
        obstacles=tuple(report["obstacles"].splitlines()),
        changes=tuple(report["changes"].splitlines()),
        new_srs=tuple(report["directories"].splitlines()),
    )


def _adopt_domain(
    client: PoolClient, terminal: Terminal, host: str, row: Candidate, report: dict[str, str]
) -> Candidate:
    """Adopt one domain, and return its row with either the new VM or the obstacles.

    A row that already has obstacles is returned unchanged. Missing SRs are created first. An API
    error from that or from the adoption is not raised, but becomes the row's obstacle. If libvirt
    autostarted the domain, autostart is enabled for the pool. `report` is the domain's entry in
    `host.get_unknown_domains`.
    """
    if row.obstacles:
        return row
    try:
        for directory in row.new_srs:
            _create_sr(client, host, directory)
        label = f"Adopting {row.name}"
        result = run_command_task(
            client, terminal, "host.adopt", host, report["domain"], label=label
        )
    except ApiError as refusal:
        add_names(client, refusal)
        return replace(row, obstacles=(explain(refusal),))
    assert result is not None
    vm = client.call("VM.get_by_uuid", row.uuid)
    if AUTO_POWERON in client.call("VM.get_other_config", vm):
        # Until now, libvirt has autostarted this domain.
        enable_autostarts(client, changes := Changes())
        changes.apply(client)
    return replace(row, vm=vm)


def _create_sr(client: PoolClient, host: str, directory: str) -> None:
    """Create an SR for a directory on this host, unless the host already has one there."""
    pbds = client.call("PBD.get_all_records").values()
    if any(
        pbd["host"] == host and pbd["device_config"].get("location") == directory for pbd in pbds
    ):
        return
    name = f"Disks in {directory}"
    client.call("SR.create", host, {"location": directory}, 0, name, "", "file", "user", False, {})


def _print_candidates(terminal: Terminal, rows: list[Candidate], *, is_done: bool) -> None:
    """Print a table of the domains, followed by the directories that become SRs.

    Each row has the domain's obstacles, or else the changes that its guest will see. `is_done` is
    false for a dry run.
    """
    listing = table("DOMAIN", "STATE", "ADOPTED" if is_done else "CAN BE ADOPTED", "NOTES")
    for row in rows:
        is_adoptable = not row.obstacles
        notes = row.obstacles or tuple(f"{change} after its next start" for change in row.changes)
        listing.add_row(
            Text(row.name),
            state_text(row.power_state),
            Text("yes" if is_adoptable else "no", style="green" if is_adoptable else "yellow"),
            Text("; ".join(notes)),
        )
    terminal.out.print(listing)
    directories = dict.fromkeys(
        directory for row in rows if not row.obstacles for directory in row.new_srs
    )
    for directory in directories:
        terminal.print_text(
            f"{directory} {'is' if is_done else 'would become'} an SR of this host."
        )
