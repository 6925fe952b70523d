"""The resource `vmpool_network`: an internal or private network, or a VLAN on all hosts."""

from typing import Final

from shared.protocol.guest_networks import PRIVATE_MTU_DEFAULT
from vmpool.client.changes import Changes
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.interfaces import NO_TAG, carrier_pif, wait_until_connected, wait_until_deleted
from vmpool.client.lookup import NAMES_MAX
from vmpool.client.pool_client import NULL
from vmpool.client.tables import read_tables
from vmpool.provider.schema import (
    BOOL,
    IDENTITY,
    NUMBER,
    STRING,
    STRING_SET,
    Attribute,
    Change,
    Resource,
    State,
    changed,
    is_same_id,
    is_same_set,
    known,
    to_fields,
)
from vmpool.provider.session import Session

_FIELDS: Final = {
    "name": "name_label",
    "description": "name_description",
    "mtu": "MTU",
    "security_groups": "default_security_groups",
}


def _review(_session: Session, prior: State, config: State, plan: State) -> None:
    if plan["private"] is True and plan["vlan"] != NO_TAG:
        raise UsageError("a private network has no VLAN: remove private or vlan")
    if plan["private"] is True and not prior and config.get("mtu") is None:
        plan["mtu"] = PRIVATE_MTU_DEFAULT
    if config.get("parent") and plan["vlan"] == NO_TAG:
        raise UsageError("parent is the network that carries a VLAN: also set vlan")


def _create(session: Session, plan: State) -> None:
    parent = known(plan["parent"], "")
    if parent:
        session.ref("network", parent)  # A name would differ from the UUID that is read back.
    carrier = "" if plan["vlan"] == NO_TAG else carrier_pif(session, parent)
    record = {"other_config": {}, **to_fields(plan, _FIELDS)}
    method = "network.create_private" if plan["private"] else "network.create"
    call = ("network.create_with_VLAN", record, carrier, plan["vlan"])
    ref = session.run(*call) if carrier else session.run(method, record)
    plan["id"] = session.call("network.get_uuid", ref)
    if plan["private"]:  # The pool takes 1500 for an MTU that was left out.
        session.call("network.set_MTU", ref, plan["mtu"])
    if carrier:
        for host, reason in wait_until_connected(session, ref).items():
            session.warnings.append(
                f"{host} is not connected to {plan['name']}: {reason}. To try again, run "
                f"`vmpool network plug {plan['id']}`."
            )


def _read(session: Session, ref: str, _state: State) -> State:
    record = session.call("network.get_record", ref)
    actual = {name: record.get(field, []) for name, field in _FIELDS.items()}
    actual |= {
        "mtu": int(record["MTU"]),
        "vlan": NO_TAG,
        "parent": "",
        "private": record.get("is_private", False),
    }
    if vlans := _vlans(session, ref):
        vlan = session.call("VLAN.get_record", vlans[0])
        parent = session.call("PIF.get_network", vlan["tagged_PIF"])
        actual |= {"vlan": int(vlan["tag"]), "parent": session.call("network.get_uuid", parent)}
    return actual


def _vlans(session: Session, network: str) -> list[str]:
    pifs = session.call("network.get_PIFs", network)
    return [vlan for x in pifs if (vlan := session.call("PIF.get_VLAN_master_of", x)) != NULL]


def _update(session: Session, ref: str, prior: State, plan: State) -> None:
    changes, before = Changes(), to_fields(prior, _FIELDS)
    for field, value in to_fields(changed(prior, plan), _FIELDS).items():
        changes.expect(
            "network",
            ref,
            field,
            sorted(before[field]) if isinstance(value, list) else before[field],
        )
        changes.add(f"network.set_{field}", ref, value)
    session.apply(changes)


def _delete(session: Session, ref: str, state: State) -> None:
    # Only the NICs of snapshots are deleted with the network. Other users may own the VMs.
    vifs = {*session.call("network.get_VIFs", ref)}
    vms = read_tables(session, {"vm": ("name_label", "is_a_snapshot", "VIFs")})["vm"].values()
    if users := [x["name_label"] for x in vms if vifs & {*x["VIFs"]} and not x["is_a_snapshot"]]:
        raise OperationError(
            f"the network {state['name']} cannot be deleted, because these VMs use it: "
            f"{', '.join(users[:NAMES_MAX])}. Keep the network unchanged until their NICs have "
            "been moved or removed"
        )
    session.run("network.uninstall", ref, sorted(vifs))
    if awaited := wait_until_deleted(session, ref):
        session.warnings.append(
            f"The pool deletes the network {state['name']} after the return of "
            f"{', '.join(awaited)}. Its VLAN ID stays in use until then."
        )


NETWORK: Final = Resource(
    class_name="network",
    attributes={
        **IDENTITY,
        "name": Attribute(STRING, is_required=True, spelling=str.strip),
        "description": Attribute(STRING, default=""),
        "mtu": Attribute(NUMBER, allowed=range(68, 65_536), default=1500),
        "vlan": Attribute(NUMBER, Change.REPLACE, allowed=range(NO_TAG, 4095), default=NO_TAG),
        "parent": Attribute(STRING, Change.REPLACE, is_same=is_same_id),
        "private": Attribute(BOOL, Change.REPLACE, default=False),
        "security_groups": Attribute(STRING_SET, default=[], is_same=is_same_set),
    },
    review=_review,
    create=_create,
    read=_read,
    update=_update,
    delete=_delete,
)
