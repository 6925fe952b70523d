"""A broken host affects only its own part of the network checks, and is named."""

from collections.abc import Callable, Iterable, Iterator
from itertools import permutations
from threading import Event
from types import SimpleNamespace
from typing import Any, Final

import pytest

from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from shared.xenapi.validation import CheckResult, Outcome
from vmpool.client.errors import NoResponse
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import Target
from vmpool.validation import networks, runner
from vmpool.validation.plan import Place

TARGET: Final = Target(
    servers=("http://pool",), user="", password="", ca_file="", is_insecure=False
)
HOSTS: Final = ("h1", "h2", "h3")
NETWORKS: Final = ("n1", "n2")
WAIT_TIMEOUT_S: Final = 60.0


class MemoryPool:
    """Three hosts on two healthy networks. A host, its guest and its VIF have the same name."""

    def __init__(self) -> None:
        self.hanging = self.without_console = self.unplugged = ""
        self.released, self.vms = Event(), set[str]()
        # Whether the network drops a frame, by its source, destination, and size or protocol.
        self.drops: Callable[..., bool] = lambda *_: False

    def answer(self, method: str, first: Any = "") -> object:
        pifs = {
            f"{network} {host}": {"host": host, "currently_attached": host not in self.unplugged}
            | {"physical": True, "VLAN": -1, "MTU": 1_500}
            for network in NETWORKS
            for host in HOSTS
        }
        records = {
            x: {"name_label": x, "MTU": 1_500, "PIFs": [f"{x} {host}" for host in HOSTS]}
            for x in NETWORKS
        }
        match method.split("."):
            case [kind, "get_all_records"]:
                return pifs if kind == "PIF" else records
            case [_, "get_record"]:
                return (pifs | records).get(first, {"status": "success"})
            case ["VIF", "create"]:
                return first["VM"]
            case ["VDI", "create_for_job"] if first == self.hanging:
                assert self.released.wait(WAIT_TIMEOUT_S)
            case ["VM", "import_record"]:
                self.vms.add(first)
            case ["VM", "destroy"]:
                self.vms.remove(first)
            case ["VM", "get_snapshots" | "get_own_disks"]:
                return []
            case _:
                pass
        return first

    def console(self, _client: PoolClient, vm: str) -> object:
        if vm == self.without_console:
            raise NoResponse("the console has timed out")
        return SimpleNamespace(
            **dict.fromkeys(("wait_until", "status", "close"), lambda *_: None),
            **dict.fromkeys(("ping", "probe"), lambda *frame: not self.drops(*frame)),
        )

    def check(self, *selected: str) -> list[CheckResult]:
        pool = self

        class Client(runner.RevocableClient):
            def login(self) -> None:
                pass

            def _call(self, method: str, parameters: Iterable[Any], key: str = "") -> object:
                return pool.answer(method, *[*parameters][:1])

        places = [Place(host=x, host_name=x, sr="sr", sr_name="SR") for x in HOSTS]
        planned = networks.plan_networks(Client(TARGET), places, hosts=selected)
        job = OwningJob(JobPurpose.VALIDATION, "job")
        (rows,) = runner.Runner(lambda: Client(TARGET), job).run(planned, lambda *_: None)
        assert len(rows) == len(NETWORKS)
        return rows


def create_guest(client: PoolClient, _job: OwningJob, *, host: str, **_: str) -> str:
    client.call("VDI.create_for_job", host)
    return str(client.call("VM.import_record", host))


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryPool]:
    pool = MemoryPool()
    monkeypatch.setattr(networks, "create_guest", create_guest)
    monkeypatch.setattr("vmpool.validation.networks.GuestConsole.of", pool.console)
    monkeypatch.setattr(networks, "FORWARDING_TIMEOUT_S", 0.0)
    yield pool
    pool.released.set()
    assert not pool.vms


def test_healthy_networks_pass(pool: MemoryPool) -> None:
    assert {(x.outcome, x.reason) for x in pool.check()} == {
        (
            Outcome.PASSED,
            "frames of 1500 bytes, ARP, IPv4 and IPv6 pass between h1, h2, h3 "
            "(all 6 ordered pairs of hosts)",
        )
    }


@pytest.mark.parametrize("fault", ["hanging", "without_console"])
def test_the_other_hosts_are_tested_if_one_is_broken(
    pool: MemoryPool, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(networks, "OPERATION_TIMEOUT_S", 1.0)
    monkeypatch.setattr(runner, "REVOKE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(runner, "TIMEOUT_S_MAX", 15.0)
    setattr(pool, fault, "h1")
    for row in pool.check():
        assert row.outcome is Outcome.SKIPPED
        assert "pass between h2, h3, but it was not tested on h1" in row.reason


def test_a_host_that_has_lost_its_bridge_fails_unless_it_is_not_selected(pool: MemoryPool) -> None:
    pool.unplugged = "h2"
    for row in (*pool.check(), *pool.check("h2")):
        assert (row.outcome, row.reason) == (Outcome.FAILED, "its PIF is not plugged on h2")
    assert {x.outcome for x in pool.check("h1")} == {Outcome.PASSED}


def test_a_network_that_all_hosts_have_lost_fails(pool: MemoryPool) -> None:
    pool.unplugged = "h1, h2, h3"
    assert {x.reason for x in pool.check()} == {"its PIF is not plugged on h1, h2, h3"}


@pytest.mark.parametrize("protocols", [["ARP"], ["IPv4"], ["IPv6"], ["IPv4", "IPv6"]])
def test_a_host_that_drops_a_protocol_is_named(pool: MemoryPool, protocols: list[str]) -> None:
    pool.drops = lambda a, b, kind: "h2" in {a, b} and kind in protocols
    reason = f"no {' or '.join(protocols)} frames pass between h2 and the other hosts"
    assert {(x.outcome, x.reason) for x in pool.check()} == {(Outcome.FAILED, reason)}


@pytest.mark.parametrize("kind", [1_500, "ARP"])
@pytest.mark.parametrize(("a", "b"), [*permutations(HOSTS, 2)])
def test_a_fault_of_one_ordered_pair_is_found(
    pool: MemoryPool, a: str, b: str, kind: object
) -> None:
    pool.drops = lambda *frame: frame == (a, b, kind)
    for row in pool.check():
        assert row.outcome is Outcome.FAILED
        assert row.reason.endswith(f"pass between {a} and {b}")


@pytest.mark.parametrize("fault", ["unplugged", "without_console"])
def test_a_row_that_has_not_passed_still_reports_its_sample(
    pool: MemoryPool, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setitem(globals(), "HOSTS", tuple(f"h{x:02}" for x in range(18)))
    setattr(pool, fault, "h01")
    for row in pool.check():
        assert row.outcome is not Outcome.PASSED
        assert "a sample of 17 of the 272 ordered pairs" in row.reason
