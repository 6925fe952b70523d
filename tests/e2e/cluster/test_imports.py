"""The leader relays disk and VM imports to a host over TLS."""

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.cli import vmpool_on
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.keys import connection_to, proxy_of
from tests.support.pool import MASTER_UNAVAILABLE_ERRORS, WAIT_TIMEOUT_S, until
from tests.support.vms import halted_vm

pytestmark = [
    pytest.mark.nats,
    pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd"),
]

SIZE = 2 << 20
CONTENT = os.urandom(SIZE)


def ask(address: str, method: str, path: str, body: bytes | None = None) -> bytes:
    """Make a request without asking before where to go, but go where the answer says."""
    connection = connection_to(address, WAIT_TIMEOUT_S)
    try:
        connection.request(method, path, body)
        answer = connection.getresponse()
        content = answer.read()
        if answer.status == 302:
            place = urlsplit(answer.headers["Location"])
            assert (place.scheme, body) == ("https", None)
            return ask(place.netloc, method, place.path)
    finally:
        connection.close()
    assert answer.status == 200, content
    return content


def test_a_leadership_transfer_waits_for_relayed_transfers(
    cluster: RunningCluster,
) -> None:
    first = cluster.wait_for_leader()
    leader = cluster.addresses[first]
    with proxy_of(leader) as proxy:
        answer: Any = proxy.session.login_with_password(USER, PASSWORD)
    with cluster.session() as xenapi, ThreadPoolExecutor(1) as background:
        place = {"location": str(cluster.data / "passed-on")}
        host = xenapi.host.get_all()[0]
        sr = xenapi.SR.create(host, place, "0", "passed on", "", "file", "user", False, {})
        disk = new_disk(xenapi, SIZE, sr)
        connection = connection_to(leader, WAIT_TIMEOUT_S)
        query = urlencode({"vdi": disk, "session_id": answer["Value"]})
        connection.putrequest("PUT", f"/import_raw_vdi?{query}")
        connection.putheader("Content-Length", str(SIZE))
        connection.endheaders()
        connection.send(CONTENT[: SIZE // 2])
        until(lambda: xenapi.VDI.get_current_operations(disk), what="the import has begun")

        assert "PUT /import_raw_vdi by root" in xenapi.pool.get_masters()[first]["transfers"]
        changing = background.submit(vmpool_on, cluster, "master", "step-down")
        with pytest.raises(TimeoutError):
            changing.result(timeout=0.5)
        assert cluster.leader() == first
        connection.send(CONTENT[SIZE // 2 :])
        assert connection.getresponse().status == 200
        changing.result(WAIT_TIMEOUT_S)
        connection.close()
    assert cluster.wait_for_leader() != first


def test_a_standby_redirects_clients_to_the_leader(cluster: RunningCluster) -> None:
    def places() -> set[str]:
        standby = next(x for name, x in cluster.addresses.items() if name != cluster.leader())
        found = set()
        for method, path in (("GET", "/export?uuid=x"), ("PUT", "/import?task_id=x")):
            connection = connection_to(standby, WAIT_TIMEOUT_S)
            connection.request(method, path)
            answer = connection.getresponse()
            found.add(f"{answer.status} {answer.headers['Location']}")
            connection.close()
        return found

    def are_the_leaders() -> bool:
        leader = cluster.addresses[cluster.wait_for_leader()]
        paths = ("/export?uuid=x", "/import?task_id=x")
        with suppress(*MASTER_UNAVAILABLE_ERRORS):  # the leader may be changing
            return places() == {f"302 https://{leader}{path}" for path in paths}
        return False

    until(are_the_leaders, what="the pool names the leader")


@pytest.mark.nightly
def test_an_import_continues_through_a_master_that_no_longer_leads(cluster: RunningCluster) -> None:
    first = cluster.wait_for_leader()
    leader = cluster.addresses[first]
    with proxy_of(leader) as proxy:
        answer: Any = proxy.session.login_with_password(USER, PASSWORD)
    with cluster.session() as xenapi:
        place = {"location": str(cluster.data / "goes-on")}
        host = xenapi.host.get_all()[0]
        sr = xenapi.SR.create(host, place, "0", "goes on", "", "file", "user", False, {})
        disk = new_disk(xenapi, SIZE, sr)
        query = urlencode({"vdi": disk, "session_id": answer["Value"]})
        connection = connection_to(leader, WAIT_TIMEOUT_S)
        connection.putrequest("PUT", f"/import_raw_vdi?{query}")
        connection.putheader("Content-Length", str(SIZE))
        connection.endheaders()
        connection.send(CONTENT[: SIZE // 2])
        until(lambda: xenapi.VDI.get_current_operations(disk), what="the import has begun")
    with cluster.parts[first].frozen():
        until(lambda: cluster.leader() not in {"", first}, what="another master leads")
    connection.send(CONTENT[SIZE // 2 :])
    assert connection.getresponse().status == 200
    connection.close()
    with cluster.session() as xenapi:
        until(lambda: not xenapi.VDI.get_current_operations(disk), what="the import has ended")
        assert not xenapi.VDI.get_missing(disk)


def test_an_upload_that_is_sent_directly_reaches_a_host_over_tls(
    cluster: RunningCluster,
) -> None:
    leader = cluster.addresses[cluster.wait_for_leader()]
    with proxy_of(leader) as proxy:
        answer: Any = proxy.session.login_with_password(USER, PASSWORD)

    def path(of: str, **query: str) -> str:
        return f"{of}?{urlencode({**query, 'session_id': answer['Value']})}"

    with cluster.session() as xenapi:
        place = {"location": str(cluster.data / "sr")}
        host = xenapi.host.get_all()[0]
        sr = xenapi.SR.create(host, place, "0", "disks", "", "file", "user", False, {})
        vm, disk = halted_vm(xenapi, "sent"), new_disk(xenapi, SIZE, sr)
        attach(xenapi, vm, disk)

        ask(leader, "PUT", path("/import_raw_vdi", vdi=disk), CONTENT)
        assert ask(leader, "GET", path("/export_raw_vdi", vdi=disk)) == CONTENT
        archive, task = ask(leader, "GET", path("/export", ref=vm)), xenapi.task.create("", "")
        ask(leader, "PUT", path("/import", sr_id=sr, task_id=task), archive)

        (copy,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
        (vbd,) = xenapi.VM.get_VBDs(copy)
        copied = xenapi.VBD.get_VDI(vbd)
        assert ask(leader, "GET", path("/export_raw_vdi", vdi=copied)) == CONTENT
