"""Applies the options of `vmpool vm replicate`, leaving omitted settings unchanged."""

from typing import Final, NamedTuple

from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm, confirm_edit
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import NULL, PoolClient, name_of

ANYWHERE: Final = "any"
OTHER_POOL: Final = "pool:"
STOPPED: Final = ("ending", "off")


class Edit(NamedTuple):
    """The options of `vmpool vm replicate`. None means that an option was not given.

    `keep` has the numbers of latest, daily, weekly and monthly replicas.
    """

    to: str | None = None
    sr: str | None = None
    every_s: int | None = None
    max_loss_s: int | None = None
    keep: tuple[int | None, ...] = (None, None, None, None)

    @property
    def has_retention(self) -> bool:
        """Whether an option was given that applies only to another pool."""
        return any(count is not None for count in self.keep)

    @property
    def has_host_settings(self) -> bool:
        """Whether an option was given that applies only to another host."""
        return self.sr is not None or self.max_loss_s is not None


def target_site(client: PoolClient, vm: str, edit: Edit) -> str:
    """Return the name of the pool that an edit applies to, or "" for host replication.

    Without --to, the edit applies to the VM's existing replication. If the VM has both kinds, the
    edit applies to the replication to another host, unless it sets a retention. --sr and --max-loss
    also select host replication.

    Raises:
        UsageError: --to names no destination, or an option does not apply to that kind of
            replication.
    """
    site = client.call("VM.get_site_replication", vm).get("pool", "")
    if edit.to is None:
        local = client.call("VM.get_replication", vm)
        has_local = local.get("state", "off") not in STOPPED or "retained_replica" in local
        site = site if edit.has_retention or not (has_local or edit.has_host_settings) else ""
    elif edit.to in {"", OTHER_POOL}:
        raise UsageError("--to needs a host, any, or pool:NAME. Use --stop to end a replication")
    else:
        site = edit.to.removeprefix(OTHER_POOL) if edit.to.startswith(OTHER_POOL) else ""
    if site and edit.has_host_settings:
        raise UsageError("--sr and --max-loss apply only to a replica on another host of this pool")
    if not site and edit.has_retention:
        raise UsageError("the --keep options apply only to another pool: add --to pool:NAME")
    return str(site)


def edit_replication(client: PoolClient, terminal: Terminal, vm: str, edit: Edit) -> None:
    """Create or change the replication of a VM to another host.

    Omitted options keep their current values, or default to 0 and to a destination that the pool
    chooses. The current SR is kept unless the pool chose it or the options select another
    destination. If the SR changes, a note says that the previous replica remains.

    Raises:
        UsageError: The host of --to cannot use the SR of --sr.
    """
    old = client.call("VM.get_replication", vm)
    is_active = old.get("state", "off") not in STOPPED or "retained_replica" in old
    host = NULL if edit.to in {None, ANYWHERE} else find(client, "host", edit.to or "")
    sr = find(client, "SR", edit.sr) if edit.sr else NULL
    if edit.sr and host != NULL and host not in _hosts_of(client, sr):
        raise UsageError(f"{edit.to} cannot use the SR {edit.sr}: give only one of --to and --sr")
    if is_active and old.get("sr") and not edit.sr and edit.to != ANYWHERE:
        current = client.call("SR.get_by_uuid", old["sr"])
        hosts, is_fixed = _hosts_of(client, current), old["is_anywhere"] == "false"
        if edit.sr is None and (host in hosts or (host == NULL and is_fixed)):
            sr = current
        elif host == NULL and is_fixed and hosts:
            host = hosts[0]
    every_s = _option_or_current(edit.every_s, old.get("every"))
    max_loss_s, changes = _option_or_current(edit.max_loss_s, old.get("max_loss")), Changes()
    for key in ("every", "max_loss", "is_anywhere"):
        changes.expect("VM", vm, f"replication:{key}", old.get(key))
    changes.add("VM.replicate", vm, host, sr, every_s, max_loss_s)
    changes.apply(client)
    if "snapshot_time" in old and old.get("sr") != client.call("VM.get_replication", vm).get("sr"):
        terminal.print_note(
            f"The replica on {old.get('host', 'the former host')} remains until a newer one replaces it."
        )


def _hosts_of(client: PoolClient, sr: str) -> list[str]:
    return [client.call("PBD.get_host", pbd) for pbd in client.call("SR.get_PBDs", sr)]


def _option_or_current(option: int | None, current: str | None) -> int:
    return int(current or 0) if option is None else option


def edit_site_replication(
    client: PoolClient, terminal: Terminal, vm: str, site: str, *, edit: Edit, is_confirmed: bool
) -> None:
    """Create or change the replication of a VM to the pool named `site`.

    Omitted options keep their current values. The user is asked before a change that deletes
    replicas, unless `is_confirmed`. A note is printed if replicas remain in a previous pool, or if
    `site` keeps a longer retention.
    """
    old = client.call("VM.get_site_replication", vm)
    current = [*old.get("keep", "1").split(","), "0", "0", "0"]
    keep = [_option_or_current(*pair) for pair in zip(edit.keep, current, strict=False)]
    parameters = (vm, site, _option_or_current(edit.every_s, old.get("every")), keep)
    confirm_edit(client, "VM.replicate_to_pool", *parameters, is_confirmed=is_confirmed)
    changes = Changes()
    for key in ("pool", "every", "keep"):
        changes.expect("VM", vm, f"site_replication:{key}", old.get(key))
    changes.add("VM.replicate_to_pool", *parameters)
    changes.apply(client)
    if "source" in client.call("VM.get_held_replica", vm) or not old:
        return
    if old["pool"] != site:
        terminal.print_note(_remaining_replicas_note(old["pool"]))
    elif any(new < int(previous) for new, previous in zip(keep, current, strict=False)):
        terminal.print_note(
            f"Pool {site} keeps its longer retention, and deletes no replica because of this change."
            " To shorten it, run the same command there.",
            "yellow",
        )


def stop_replication(
    client: PoolClient,
    terminal: Terminal,
    vm: str,
    site: str,
    *,
    delete_replica: bool,
    is_confirmed: bool,
) -> None:
    """Stop a VM's replication to the pool `site`, or to another host if `site` is "".

    The output says which replicas remain, and whether a replication to another pool continues. With
    `delete_replica`, the replica on the other host is deleted; the user is asked first, unless
    `is_confirmed`.

    Raises:
        ClientError: The VM is replicated to a different pool, `delete_replica` is combined with
            `site`, or the deletion was not confirmed.
    """
    name = name_of(client, vm)
    current = client.call("VM.get_site_replication", vm).get("pool", "")
    if site:
        if delete_replica:
            raise UsageError(f"only pool {site} can delete its replicas: omit --destroy-replica")
        if current not in {"", site}:
            raise UsageError(f"{name} is replicated to pool {current}, not to {site}: correct --to")
        client.call("VM.replicate_to_pool", vm, "")
        terminal.print_json({"ref": vm, "stopped": True})
        terminal.print_text(
            f"{name} is no longer replicated to pool {site}. {_remaining_replicas_note(site)}"
        )
        return
    old = client.call("VM.get_replication", vm)
    if delete_replica and "snapshot_time" in old:
        warning = f"This will delete 1 replica of {name}, as of {old['snapshot_time']}."
        confirm(warning, is_confirmed=is_confirmed)
    client.call("VM.stop_replication", vm, delete_replica)
    terminal.print_json({"ref": vm, "stopped": True})
    terminal.print_text(
        f"{name} is no longer replicated to another host; working snapshots are deleted."
    )
    if timestamp := client.call("VM.get_replication", vm).get("retained_replica"):
        terminal.print_text(
            f"Its replica as of {timestamp} remains on {old.get('host', 'its SR')}, for a manual failover"
            " only. --stop --destroy-replica deletes it."
        )
    if current:
        terminal.print_text(f"The replication to pool {current} continues.")


def _remaining_replicas_note(site: str) -> str:
    return f"The replicas in pool {site} remain; the working snapshot here is deleted."
