"""Checks that frames of the full MTU, ARP, IPv4 and IPv6 pass between guests on different hosts.

Each host runs one guest for all networks. For each network, the guests get a hot-plugged NIC and
exchange frames, without an address of that network. connectivity.py attributes the faults. A host
that cannot run its guest is left out, and the network's check then does not count as passed.
"""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from shared.backup.managed_state import OwningJob
from shared.protocol.guest_networks import TUNNEL_PORT
from shared.xenapi.validation import Area
from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError, ClientError, OperationError
from vmpool.client.pool_client import PoolClient
from vmpool.client.tasks import start_task
from vmpool.validation.checks import (
    CHECK_TIMEOUT_S,
    Check,
    CheckFailed,
    CheckSkipped,
    Context,
    Series,
    list_hosts,
    poll,
    skipped,
)
from vmpool.validation.connectivity import Connectivity, survey
from vmpool.validation.guest import (
    BOOT_TIMEOUT_S,
    PAYLOAD_BYTES_MAX,
    PAYLOAD_BYTES_MIN,
    PROTOCOLS,
    GuestConsole,
    GuestError,
    create_guest,
    vif_record,
)
from vmpool.validation.pairs import ALL_PAIRS_HOSTS_MAX, all_pairs, choose_pairs, describe_coverage
from vmpool.validation.plan import Place
from vmpool.validation.probe import destroy_vm

CHECK_NAME: Final = "frames between hosts"
# A bridge with STP forwards the frames of a new port only after 30 s.
FORWARDING_TIMEOUT_S: Final = 35.0
# The limit for an operation that all hosts execute concurrently.
OPERATION_TIMEOUT_S: Final = 240.0
TIMEOUT_S_PER_HOST: Final = 60.0
# Each creation uploads a disk, and the pool limits the concurrent transfers of a user.
CONCURRENT_CREATIONS_MAX: Final = 8

_Record = Mapping[str, Any]
_HOST_REMEDY: Final = "Run `vmpool validate --host` for that host, and then validate again."
_UNPLUGGED_REMEDY: Final = (
    "Restore the network's bridge on that host, or run `vmpool pif-forget` if it is not needed."
)
_MTU_REMEDY: Final = (
    "Set the same MTU on the bridge and its uplink on every host, and allow frames of that size "
    "on the switch ports."
)
_PAIR_REMEDY: Final = "Check the switches between these hosts for port isolation and a smaller MTU."
_PROTOCOL_REMEDY: Final = (
    "Let the host's firewall forward packets within the bridge (see `nft list ruleset`), and "
    "exempt its switch port from ARP inspection, IP source guard, and broadcast and multicast "
    "filters."
)
# Stands for the raw frames of the full MTU, among the names of the PROTOCOLS.
_RAW: Final = ""


def plan_networks(
    client: PoolClient,
    places: Sequence[Place],
    *,
    hosts: Collection[str] = (),
    networks: Collection[str] = (),
) -> list[Series]:
    """Return the checks of the networks that span hosts.

    A network spans hosts if at least two hosts have a PIF in it, and one of them has an uplink. A
    private network spans all hosts.

    Args:
        places: Every host of the pool that can run a guest, whether it is selected or not.
        hosts: The selected hosts, or none for all. Other hosts serve as their partners.
        networks: The selected networks, or none for all. A selected network that does not span
            hosts is reported as skipped.
    """
    guests, checks, others = _Guests(places, hosts), list[Check](), list[Series]()
    pifs, used = client.call("PIF.get_all_records"), set[str]()
    records = client.call("network.get_all_records").items()
    for network, record in sorted(records, key=lambda item: item[1]["name_label"]):
        if networks and network not in networks:
            continue
        own = [pifs[ref] for ref in record["PIFs"] if ref in pifs] or _tunnels(
            record, guests.places
        )
        partners = _attached_pifs(own).keys() & guests.places.keys()
        members = _choose_members([*dict.fromkeys(pif["host"] for pif in own)], hosts, partners)
        subject = record["name_label"] or record["bridge"]
        if len(members) > 1 and any(map(_has_uplink, own)):
            used.update(members)
            checks.append(
                Check(
                    area=Area.NETWORK,
                    subject=subject,
                    name=CHECK_NAME,
                    action=partial(_check_network, guests, network, members),
                    remedy="Check the network's bridge on each host with `vmpool doctor`.",
                    timeout_s=2 * CHECK_TIMEOUT_S + TIMEOUT_S_PER_HOST * len(members),
                )
            )
        elif networks:
            why = CheckSkipped(
                "the network does not connect the hosts through an uplink",
                "Select a network that has an uplink on at least two hosts.",
            )
            others.append(skipped(Area.NETWORK, subject, CHECK_NAME, why))
    return [Series(tuple(checks), tuple(sorted(used))), *others] if checks else others


def _tunnels(network: _Record, hosts: Collection[str]) -> list[_Record]:
    """Return what stands for the PIF of each host in a private network, and nothing for another."""
    link = {"currently_attached": True, "physical": True, "VLAN": -1, "is_tunnel": True}
    return [{**link, "host": x, "MTU": network["MTU"]} for x in hosts if network.get("is_private")]


def _attached_pifs(pifs: Sequence[_Record]) -> dict[str, _Record]:
    """Return the records of the attached PIFs, by host."""
    return {pif["host"]: pif for pif in pifs if pif["currently_attached"]}


def _has_uplink(pif: _Record) -> bool:
    return bool(pif["physical"]) or int(pif["VLAN"]) >= 0


def _choose_members(
    hosts: list[str], selected: Collection[str], usable: Collection[str]
) -> list[str]:
    """Return the hosts between which a network is tested."""
    if not selected:
        return hosts
    chosen = [host for host in hosts if host in selected]
    return chosen and [host for host in hosts if host in selected or host in usable]


def _check_network(guests: _Guests, network: str, members: list[str], context: Context) -> str:
    client = context.client
    record = client.call("network.get_record", network)
    pifs = _attached_pifs(
        [client.call("PIF.get_record", x) for x in record["PIFs"]]
        or _tunnels(record, guests.places)
    )
    names = {host: str(client.call("host.get_name_label", host)) for host in {*members, *pifs}}
    mtus = {host: int(pif["MTU"]) for host, pif in pifs.items()}
    # Guests get the smallest of these MTUs.
    mtu = min(int(record["MTU"]) or PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX, *mtus.values())
    unplugged = [host for host in members if host not in pifs and host in guests.places]
    members = sorted({*members}.difference(unplugged), key=lambda host: (names[host], host))
    with guests.connected(context, network, members) as (macs, plug_errors):
        found = _probe_hosts(guests, client, macs, mtu)
    faults = _describe_faults(found.pop(_RAW), names, len(macs), mtu=mtu, pifs=pifs)
    faults += _describe_protocols(found, names)
    faults += _describe_mtus(mtus, names, int(record["MTU"]))
    if unplugged:
        reason = f"its PIF is not plugged on {list_hosts([names[host] for host in unplugged])}"
        faults.append((reason, _UNPLUGGED_REMEDY))
    if plug_errors:
        reason = f"a guest cannot be connected to it on {_list_errors(plug_errors, names)}"
        faults.append((reason, "Check the network's bridge on that host with `vmpool doctor`."))
    listed = list_hosts([names[host] for host in macs])
    passed = f"frames of {mtu} bytes, ARP, IPv4 and IPv6 pass between {listed}"
    tested, total = (len(pairs([*macs], guests.selected)) for pairs in (choose_pairs, all_pairs))
    coverage = describe_coverage(tested, total)
    sample = f"; the check covers {coverage}" if tested < total else ""
    if faults:
        reasons, remedies = zip(*faults, strict=True)
        raise CheckFailed("; ".join(reasons) + sample, " ".join(dict.fromkeys(remedies)))
    if missing := {host: guests.unusable[host] for host in members if host not in macs}:
        reason = f"it was not tested on {_list_errors(missing, names)}{sample}"
        raise CheckSkipped(f"{passed}, but {reason}" if len(macs) > 1 else reason, _HOST_REMEDY)
    passed += f" ({coverage})"
    absent = [x.host_name for x in guests.places.values() if x.host not in pifs]
    return f"{passed}; the network is not available on {list_hosts(absent)}" if absent else passed


def _probe_hosts(
    guests: _Guests, client: PoolClient, macs: dict[str, str], mtu: int
) -> dict[str, Connectivity]:
    """Survey the hosts in `macs`, and return the results for _RAW and for each tested protocol.

    A host whose guest stops responding is removed from `macs`.
    """
    forwarding_at = time.monotonic() + FORWARDING_TIMEOUT_S

    def send(protocol: str, host: str, partner: str, size: int) -> bool:
        with guests.console(client, host) as console:
            ends = macs[host], macs[partner]
            if console.ping(*ends, size) if protocol == _RAW else console.probe(*ends, protocol):
                return True
        with guests.console(client, partner) as console:
            console.status()  # The network is not at fault if the partner is slow or has stopped.
        return False

    def probe(protocol: str, host: str, partner: str, size: int) -> bool:
        if send(protocol, host, partner, size):
            return True
        # A second attempt follows as soon as small frames pass, or will never pass.
        send_small = partial(send, _RAW, host, partner, PAYLOAD_BYTES_MIN)
        is_forwarding = bool(poll(send_small, forwarding_at - time.monotonic()))
        return is_forwarding and send(protocol, host, partner, size)

    def survey_of(protocol: str, hosts: list[str], size: int) -> Connectivity:
        return survey(hosts, partial(probe, protocol), size, choose_pairs(hosts, guests.selected))

    while len(macs) > 1:
        try:
            raw = survey_of(_RAW, [*macs], mtu)
            if raw.pairs or (raw.faults and not raw.blamed):
                return {_RAW: raw}  # Each protocol would repeat the same fault.
            others = [host for host in macs if host not in raw.blamed]
            return {_RAW: raw} | {x: survey_of(x, others, PAYLOAD_BYTES_MIN) for x in PROTOCOLS}
        except GuestError:
            for host in guests.unusable:
                macs.pop(host, None)
    return {_RAW: Connectivity()}


def _describe_protocols(
    results: Mapping[str, Connectivity], names: Mapping[str, str]
) -> list[tuple[str, str]]:
    """Return the reason and the remedy for the hosts between which only some protocols fail."""
    protocols: dict[str, list[str]] = {}
    for protocol, found in results.items():
        ends = [f"{names[a]} and {names[b]}" for a, b in found.pairs]
        if found.blamed:
            ends.append(f"{list_hosts([names[host] for host in found.blamed])} and the other hosts")
        else:
            ends += [f"{names[x.partner]} and {names[x.host]}" for x in found.faults]
        for between in ends:
            protocols.setdefault(between, []).append(protocol)
    return [
        (f"no {' or '.join(failed)} frames pass between {between}", _PROTOCOL_REMEDY)
        for between, failed in protocols.items()
    ]


def _describe_faults(
    found: Connectivity,
    names: Mapping[str, str],
    host_count: int,
    *,
    mtu: int,
    pifs: Mapping[str, _Record],
) -> list[tuple[str, str]]:
    """Return the reason and the remedy for each fault."""
    described = []
    for fault in found.faults:
        ends = [fault.host] if found.blamed else [fault.partner, fault.host]
        listed = " and ".join(names[host] for host in ends)
        between = f"{listed} and the other hosts" if found.blamed else listed
        if fault.passing_bytes:
            reason = f"only frames of up to {fault.passing_bytes} of {mtu} bytes pass"
            remedy = _MTU_REMEDY
        else:
            reason = "no frames pass"
            remedy = _connection_remedy([pifs[host] for host in ends if host in pifs], listed)
        reason += f" between {between}"
        if not found.blamed and host_count == 2:
            reason += ", and two hosts cannot show which of them is at fault"
        elif not found.blamed:
            reason += ", and no group of hosts that reach each other is larger than the rest"
        described.append((reason, remedy))
    if more := [names[host] for host in found.blamed[len(found.faults) :]]:
        remedy = "Also check the links between the switches."
        described.append((f"frames of {mtu} bytes do not reach {list_hosts(more)} either", remedy))
    if pairs := ", or ".join(f"{names[a]} and {names[b]}" for a, b in found.pairs):
        described.append((f"frames of {mtu} bytes do not pass between {pairs}", _PAIR_REMEDY))
    return described


def _connection_remedy(pifs: Sequence[_Record], hosts: str) -> str:
    if any(pif.get("is_tunnel") for pif in pifs):
        return f"Open UDP port {TUNNEL_PORT} between {hosts} and the other hosts."
    if not all(map(_has_uplink, pifs)):
        return f"Give the network's bridge an uplink on {hosts}."
    tag = max((int(pif["VLAN"]) for pif in pifs), default=-1)
    vlan = f"VLAN {tag}" if tag > 0 else "this network's VLAN"
    return (
        f"Check the cable of {hosts}, and that the switch port carries {vlan} and accepts the MAC "
        "addresses of guests."
    )


def _describe_mtus(
    mtus: Mapping[str, int], names: Mapping[str, str], network_mtu: int
) -> list[tuple[str, str]]:
    """Return a reason and a remedy if the bridge of a host in `mtus` limits the network's MTU."""
    largest = max([network_mtu, *mtus.values()])
    smaller = sorted(f"{mtu} on {names[host]}" for host, mtu in mtus.items() if mtu < largest)
    return (
        [(f"the MTU is {list_hosts(smaller)} instead of {largest}", _MTU_REMEDY)] if smaller else []
    )


def _list_errors(errors: Mapping[str, str], names: Mapping[str, str]) -> str:
    return list_hosts([f"{names[host]} ({error})" for host, error in errors.items()])


class _Guests:
    """The guests of the network checks: one for each host, which is started when it is needed.

    Attributes:
        selected: The selected hosts, or none for all.
        unusable: The reason why a host has no working guest, by host.
    """

    def __init__(self, places: Sequence[Place], selected: Collection[str]) -> None:
        self.selected = selected
        self.places = {place.host: place for place in places}
        self.unusable: dict[str, str] = {}
        self._vms: dict[str, str] = {}
        self._consoles: dict[str, GuestConsole] = {}

    @contextmanager
    def connected(
        self, context: Context, network: str, hosts: Sequence[str]
    ) -> Iterator[tuple[dict[str, str], dict[str, str]]]:
        """Connect the guests of `hosts` to a network during the block.

        Yields:
            The MAC address of each connected guest, and the error of each failed plug, by host.
        """
        client, errors, vifs = context.client, dict[str, str](), dict[str, str]()
        context.defer(lambda _client: self._close_consoles())
        self._start(context, hosts)
        for host in self._usable(hosts):
            with _recording(client, errors, host):
                vifs[host] = client.call("VIF.create", vif_record(self._vms[host], network, 0))
        errors |= _run_tasks(client, "VIF.plug", {host: (vif,) for host, vif in vifs.items()})
        plugged = {host: vif for host, vif in vifs.items() if host not in errors}
        macs = {host: client.call("VIF.get_MAC", vif).lower() for host, vif in plugged.items()}
        self._await_guests(client, macs)
        yield {host: macs[host] for host in self._usable([*macs])}, errors
        unplugs = {host: (plugged[host],) for host in self._usable([*plugged])}
        self.unusable |= _run_tasks(client, "VIF.unplug", unplugs)
        for host in self._usable([*vifs]):
            with _recording(client, self.unusable, host):
                client.call("VIF.destroy", vifs[host])

    @contextmanager
    def console(self, client: PoolClient, host: str) -> Iterator[GuestConsole]:
        """Yield the console of a host's guest. It stays open, because opening it takes seconds.

        Raises:
            GuestError: The console or the guest has failed. The host is now unusable.
        """
        with _recording(client, self.unusable, host):
            if host not in self._consoles:
                if len(self._consoles) >= ALL_PAIRS_HOSTS_MAX:
                    self._close_consoles()
                self._consoles[host] = GuestConsole.of(client, self._vms[host])
            yield self._consoles[host]
        if host in self.unusable:
            raise GuestError(self.unusable[host])

    def _close_consoles(self) -> None:
        while self._consoles:
            self._consoles.popitem()[1].close()

    def _usable(self, hosts: Sequence[str]) -> list[str]:
        return [host for host in hosts if host not in self.unusable]

    def _start(self, context: Context, hosts: Sequence[str]) -> None:
        client = context.client
        new = [host for host in self._usable(hosts) if host not in self._vms]
        self.unusable |= {x: "the host cannot run a test VM" for x in new if x not in self.places}
        # Each host writes its guest's disk, so a creation hangs if its host does.
        steps = {x: partial(_create_guest, self.places[x], context.job) for x in self._usable(new)}
        with ThreadPoolExecutor(CONCURRENT_CREATIONS_MAX) as executor:
            creations = {
                host: executor.submit(context.isolate, step, OPERATION_TIMEOUT_S)
                for host, step in steps.items()
            }
        for host, creation in creations.items():
            with _recording(client, self.unusable, host):
                self._vms[host] = creation.result()
                context.defer(partial(destroy_vm, vm=self._vms[host]))
        starts = {host: (self._vms[host], host, False, False) for host in self._usable(new)}
        self.unusable |= _run_tasks(client, "VM.start_on", starts)
        self._await_guests(client, dict.fromkeys(self._usable(new), ""))

    def _await_guests(self, client: PoolClient, macs: Mapping[str, str]) -> None:
        """Wait until the guest of each host responds, and has the NIC unless its MAC is ""."""
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        for host, mac in macs.items():
            timeout_s = max(deadline - time.monotonic(), TIMEOUT_S_PER_HOST / 4)
            with suppress(GuestError), self.console(client, host) as console:
                has_nic = partial(lambda mac, status: mac in {"", *status.nics}, mac)
                console.wait_until(has_nic, "found its NIC", timeout_s)


def _create_guest(place: Place, job: OwningJob, client: PoolClient) -> str:
    name = f"Validation of the networks of {place.host_name}"
    return create_guest(client, place.owner(job), name=name, sr=place.sr, host=place.host)


@contextmanager
def _recording(client: PoolClient, errors: dict[str, str], host: str) -> Iterator[None]:
    """Store the block's error in `errors` instead of raising it, unless the leader was lost."""
    try:
        yield
    except ClientError as error:
        client.call("pool.get_all")  # This fails without a leader, and after a cancellation.
        errors[host] = describe_error(client, error)


def _run_tasks(
    client: PoolClient, method: str, parameters: Mapping[str, Sequence[object]]
) -> dict[str, str]:
    """Call a method concurrently with the parameters for each host, and return the errors by host.

    A task that has not ended after OPERATION_TIMEOUT_S is cancelled.
    """
    errors, tasks = dict[str, str](), dict[str, str]()
    for host, each in parameters.items():
        with _recording(client, errors, host):
            tasks[host] = start_task(client, method, *each)
    deadline = time.monotonic() + OPERATION_TIMEOUT_S
    for host, task in tasks.items():
        with _recording(client, errors, host):
            record = poll(partial(_ended_task, client, task), deadline - time.monotonic())
            with suppress(ApiError):
                client.call("task.destroy" if record else "task.cancel", task)
            if record is None:
                raise OperationError(f"{method} did not finish within {OPERATION_TIMEOUT_S:.0f} s")
            if record["status"] != "success":
                raise ApiError(list(record["error_info"]) or ["TASK_CANCELLED", task])
    return errors


def _ended_task(client: PoolClient, task: str) -> _Record | None:
    record: _Record = client.call("task.get_record", task)
    return None if record["status"] in {"pending", "cancelling"} else record
