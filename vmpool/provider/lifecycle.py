"""Plans, applies, refreshes and imports a resource of any type.

An object is identified by its UUID and that of its pool, never by its name. It counts as deleted
only if that pool says so to a user who can see all objects of its class.
"""

from contextlib import suppress
from typing import Final

from vmpool.client.errors import ClientError, OperationError
from vmpool.client.lookup import find_by_uuid, pool_uuid
from vmpool.provider.image import IMAGE
from vmpool.provider.network import NETWORK
from vmpool.provider.schema import (
    Change,
    Resource,
    State,
    changed,
    fill_unknown,
    plan_values,
    respell_changes,
)
from vmpool.provider.security_group import SECURITY_GROUP
from vmpool.provider.session import Session
from vmpool.provider.vm import VM

RESOURCES: Final = {
    "vmpool_image": IMAGE,
    "vmpool_network": NETWORK,
    "vmpool_security_group": SECURITY_GROUP,
    "vmpool_vm": VM,
}


def plan_change(
    session: Session, resource: Resource, prior: State, config: State
) -> tuple[State, list[str]]:
    """Return the planned state, and the names of the arguments that force a replacement."""
    plan = plan_values(resource.attributes, prior, config)
    resource.review(session, prior, config, plan)
    effects = {name: resource.attributes[name].change for name in changed(prior, plan)}
    if {*effects.values()} <= {Change.OPTION}:
        return prior, []
    return plan, [name for name, effect in effects.items() if prior and effect is Change.REPLACE]


def apply_change(session: Session, resource: Resource, state: State, plan: State) -> None:
    """Create, update or delete an object. A state or plan of {} means that there is no object.

    `state` is changed in place, so that it also describes the object after an error.
    """
    configured, plan = plan, respell_changes(resource.attributes, state, plan)
    as_written = changed(plan, configured)
    if not state:
        plan = plan | {"pool": pool_uuid(session)}
        try:
            with session.outlasting_outages():
                resource.create(session, plan)
        finally:
            if isinstance(plan["id"], str):
                state |= fill_unknown(plan, {})
        ref = session.ref(resource.class_name, state["id"])
    elif not plan:
        if ref := _locate(session, resource, state):
            resource.delete(session, ref, state)
        state.clear()
        return
    elif ref := _locate(session, resource, state):
        try:
            with session.outlasting_outages():
                resource.update(session, ref, state, plan)
        except ClientError:
            with suppress(ClientError):
                state |= resource.read(session, ref, state)
            raise
    else:
        raise OperationError(f"{state['name']} was deleted after the plan was made: plan again")
    state |= fill_unknown(plan, resource.read(session, ref, fill_unknown(plan, state)))
    state |= fill_unknown(as_written, state)


def refresh(session: Session, resource: Resource, state: State) -> State:
    """Return the current state of an object, or {} if it has been deleted."""
    ref = _locate(session, resource, state)
    return state | resource.read(session, ref, state) if ref else {}


def import_object(session: Session, resource: Resource, uuid: str) -> State:
    """Return the state of an existing object. The pool is not changed."""
    actual = resource.read(session, session.ref(resource.class_name, uuid), {})
    defaults = fill_unknown(plan_values(resource.attributes, {}, {}), {})
    return {**defaults, **actual, "id": uuid.lower(), "pool": pool_uuid(session)}


def _locate(session: Session, resource: Resource, state: State) -> str:
    """Return the reference of a recorded object, or "" if it has certainly been deleted."""
    ref = find_by_uuid(session, resource.class_name, state["id"])
    name = f"{state['name']} ({state['id']})"
    if (pool := pool_uuid(session)) != state["pool"]:
        raise OperationError(
            f"{name} belongs to the pool {state['pool']}, but {session.server} is the pool {pool}: "
            "correct the server's address. If the object has moved there, remove it from the state "
            "with `tofu state rm`, and import it"
        )
    # Every user sees all networks, but of a catalog image only the current template.
    if not ref and resource.class_name == "VM" and not session.sees_all_vms():
        if state.get("catalog"):
            raise OperationError(
                f"{name} has been deleted, or replaced by a newer download, which hides it from this "
                "user. To use the current image, remove it from the state with `tofu state rm`"
            )
        raise OperationError(
            f"{name} has been deleted, or has left the scope of this user: ask a pool-admin. If it "
            "has been deleted, remove it from the state with `tofu state rm`"
        )
    return ref
