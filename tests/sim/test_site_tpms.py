"""A failover to a replica of another pool, and its test, use the TPM state of that replica."""

import asyncio
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import pytest

from tests.sim.two_sites import ATTIC, EVERY_S, HOME, TwoSites
from vmpool.backup.restore.verify import BootCriteria
from vmpool.backup.site import test_failover as failover_test
from vmpool.backup.site.failover import Failover
from vmpool.backup.site.replication import replica_timestamp, replicas_of
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress

OLD, NEW = (b64encode(x).decode() for x in (b"old key", b"new key"))
REMOVED: Final = ""


@pytest.fixture
def sites(monkeypatch: pytest.MonkeyPatch) -> Iterator[TwoSites]:
    with closing(TwoSites(monkeypatch, seed=1, skew_s=0.0)) as sites:
        yield sites


def replicate_with(sites: TwoSites, *states: str) -> str:
    """Make a replica with each TPM state, and return the timestamp of the first."""
    client, vm = sites.client(HOME), sites.vm(HOME)
    sites.stop(HOME)
    vtpm = client.call("VTPM.create", vm, False)
    for state in states:
        client.call(*(("VTPM.set_contents", vtpm, state) if state else ("VTPM.destroy", vtpm)))
        sites.start(HOME)
        sites.write()
        sites.stop(HOME)
        sites.run(asyncio.sleep(EVERY_S))
        assert sites.copy(HOME) == ""
    sites.at = sites.pools[ATTIC]
    return replica_timestamp(replicas_of(sites.client(ATTIC), sites.vm(ATTIC))[len(states) - 1])


def tpm_states(client: PoolClient, vm: str) -> list[str]:
    return [client.call("VTPM.get_contents", x) for x in client.call("VM.get_VTPMs", vm)]


@pytest.mark.parametrize("latest", [NEW, REMOVED], ids=["changed", "removed"])
def test_the_test_of_an_older_replica_has_its_tpm_state(
    sites: TwoSites, monkeypatch: pytest.MonkeyPatch, latest: str
) -> None:
    older, booted = replicate_with(sites, OLD, latest), list[str]()

    def record_tpm(client: PoolClient, clone: str, *_: Any) -> str:
        booted.extend(tpm_states(client, clone))
        return "it runs"

    monkeypatch.setattr(failover_test, "wait_for_boot", record_tpm)
    client, vm = sites.client(ATTIC), sites.vm(ATTIC)
    failover_test.boot_replica(client, BackgroundProgress(), vm, BootCriteria(), older)
    assert booted == [OLD]


@pytest.mark.parametrize("latest", [NEW, REMOVED], ids=["changed", "removed"])
def test_a_failover_to_an_older_replica_has_its_tpm_state(sites: TwoSites, latest: str) -> None:
    older = replicate_with(sites, OLD, latest)
    client, vm = sites.client(ATTIC), sites.vm(ATTIC)
    Failover(local=client, progress=BackgroundProgress(), source=HOME).run(vm, older)
    assert tpm_states(client, vm) == [OLD]
