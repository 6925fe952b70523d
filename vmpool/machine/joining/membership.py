"""Membership operations: creating or joining a pool, join tokens, storage and revocation."""

import socket
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from pool_master.shell.http.join_tokens import PORT
from shared.process.retry import retry
from vmpool.machine.config.machine_files import ROOT, Identity, write_private
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    admit,
    revoke,
    why_indispensable,
    with_changed_storage,
)
from vmpool.machine.config.service_keys import (
    issue_keys,
    make_key_pairs,
    new_keys,
    public_keys,
)
from vmpool.machine.joining.client import ConnectionCache, fetch_plan, fetch_shared_storage, join
from vmpool.machine.joining.messages import JoinToken
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.ports import assert_ports_free
from vmpool.machine.system.install import archive_previous_state, assert_requirements, install
from vmpool.machine.system.storage import why_marker_missing, write_marker

START_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.2


def create_pool(
    plan: Plan,
    machine: Machine,
    identity: Identity,
    *,
    settings: Mapping[str, object] = {},
    files: Mapping[Path, bytes] = {},
) -> None:
    """Install this machine as the first member of a new pool, and start its services.

    Any state of a previous pool is archived. If the pool is meant to have more masters, the machine
    also runs the arbiter. A restored pool has `settings` and `files`; see `install`.

    Raises:
        DeployError: the machine is already in a pool, or does not meet the requirements.
    """
    assert_not_in_pool()
    assert_requirements(is_host=machine.is_host)
    assert_ports_free(is_host=machine.is_host)
    plan = admit(plan, machine)
    if plan.lacks_masters:
        plan = replace(plan, arbiter=machine.name)
    plan, keys = issue_keys(plan, machine, new_keys(identity.tls))
    archive_previous_state()
    install(plan, machine, identity, keys, settings=settings, files=files)


def wait_until_joinable(address: str) -> None:
    """Wait until the new master at `address` accepts other machines.

    Raises:
        DeployError: its machine service has not started in time.
    """
    connect = partial(socket.create_connection, (address, PORT), START_TIMEOUT_S)
    try:
        retry(connect, (OSError,), timeout_s=START_TIMEOUT_S, delay_s=POLL_INTERVAL_S).close()
    except OSError as error:
        raise DeployError(
            f"the pool was created, but {address}:{PORT} accepts no machine ({error}): see "
            "`journalctl -u vmpool-machine`, and then run `vmpool pool token`"
        ) from error


def join_pool(token: JoinToken, name: str, address: str, *, is_host: bool) -> Plan:
    """Join the token's pool, start this machine's services, and return its view of the plan.

    The machine's keys and configuration are installed, and any state of a previous pool is
    archived. If `is_host` is false, the machine becomes a tiebreaker, which runs a master but no
    guests. An interrupted join can be repeated: the keys are stored first, and the master
    recognizes the machine by them.

    Raises:
        DeployError: the machine is already in a pool, does not meet the requirements, or is
            rejected by the master.
        OSError: the master does not respond.
    """
    assert_not_in_pool()
    assert_requirements(is_host=is_host)
    assert_ports_free(is_host=is_host)
    identity = Identity.load(ROOT)
    for path, content in identity.files().items():
        write_private(ROOT / path, content)
    private = new_keys(identity.tls)
    response = join(
        token, name, address, identity, is_host=is_host, service_keys=public_keys(private)
    )
    machine = response.plan.member_by_host_key(identity.host.public)
    if machine is None:
        raise DeployError("the master accepted this machine, but its plan does not list it")
    keys = make_key_pairs(private, response.service_certificates)
    archive_previous_state()
    install(response.plan, machine, identity, keys)
    return response.plan


def find_pool(address: str) -> Plan:
    """Fetch the plan from the master at `address`, merge it into the stored one, and return it.

    See `PlanStore.merge_from_master` for the merge.

    Raises:
        DeployError: the master rejects this machine, or the machine is not a pool member.
        OSError: no master of this pool responds at the address.
    """
    store, identity = PlanStore(), Identity.load(ROOT)
    plan = store.read()
    me = plan.member_by_host_key(identity.host.public)
    if me is None:
        raise DeployError("this machine's keys are revoked: it is no longer in the pool")
    response = fetch_plan(ConnectionCache(), address, plan, me, identity, may_return=True)
    return store.merge_from_master(response.plan)


def why_storage_unusable(token: JoinToken) -> str:
    """Return why this machine cannot use the shared storage of the token's pool.

    The result is "" if it can, if the pool has no shared storage, or if the token is invalid.

    Raises:
        OSError: the master does not respond.
    """
    location = fetch_shared_storage(token, Identity.load(ROOT))
    return why_marker_missing(location, token.fingerprint) if location else ""


def new_token(store: PlanStore, creator: str = "") -> str:
    """Create a single-use join token, valid for one hour, and return its text form.

    `creator` describes the user who requested it, and is "" for root. If the pool has shared
    storage, its marker file is recreated.

    Raises:
        DeployError: this machine is not a master, or the pool has too few masters and this is not
            its first master.
    """
    plan, me = require_master(store)
    first = plan.master_machines[0]
    if plan.lacks_masters and me != first:
        # Otherwise two masters could each admit a different third master.
        raise DeployError(
            f"until the pool has {plan.masters} masters, create tokens on {first.name}"
        )
    if plan.shared_directory:
        # Recreate the marker file, in case it was deleted.
        with suppress(DeployError):
            write_marker(plan.share or plan.shared_directory, plan.authority.fingerprint)
    return str(JoinToken(me.address, plan.authority.fingerprint, store.new_token(creator)))


def prepare_storage_change(location: str, *, allow_local: bool) -> Plan:
    """Write the pool's marker file to new shared storage, and return the resulting plan.

    The plan is not stored; `change_storage` does that. `allow_local` permits a directory on a local
    disk.

    Raises:
        DeployError: the location cannot be shared, or this machine is not a master.
    """
    plan, _ = require_master(PlanStore())
    plan = with_changed_storage(plan, location)
    write_marker(location, plan.authority.fingerprint, allow_local=allow_local)
    return plan


def change_storage(location: str) -> None:
    """Set the shared storage in the stored plan. All agents restart with it within a minute."""
    PlanStore().change(lambda plan: with_changed_storage(plan, location))


def revoke_machine(name: str) -> bool:
    """Revoke the keys and certificates of a machine, and return whether it was a master.

    `name` is the machine's name or UUID. If the pool then has too few masters, the oldest other
    member is promoted.

    Raises:
        DeployError: the machine is unknown, indispensable or this machine itself, or this machine
            is not a master.
    """
    store = PlanStore()
    plan, me = require_master(store)
    machine = plan.member(name)
    if machine is None:
        raise DeployError(f"the pool has no machine {name}")
    if machine == me:
        raise DeployError("a machine cannot revoke itself: run the command on another master")
    if why := why_indispensable(plan, machine):
        raise DeployError(why)
    store.change(lambda plan: revoke(plan, machine))
    return plan.is_master(machine)


def require_master(store: PlanStore) -> tuple[Plan, Machine]:
    """Return the plan and this machine's entry; raise DeployError unless it is a master."""
    plan = store.read()
    me = plan.member_by_host_key(Identity.load(ROOT).host.public)
    if me is None or not plan.has_secrets:
        masters = ", ".join(machine.name for machine in plan.master_machines)
        raise DeployError(f"this machine is not a master: run the command on one of {masters}")
    return plan, me


def assert_not_in_pool() -> None:
    """Raise DeployError if this machine is a member of a pool."""
    if PlanStore().exists:
        pool = PlanStore().read().pool
        raise DeployError(
            f"this machine is in the pool {pool} already. To leave it, run `vmpool host remove` "
            "on another machine, then `apt-get purge vmpool` here. If joining was interrupted, "
            "run `bash /opt/vmpool/deploy/install.sh /` to complete it"
        )
