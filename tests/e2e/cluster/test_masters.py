"""Real masters on three nats-servers: no failure loses a write or forks the history.

A test that removes a component ends by comparing every master's log replica with the stream, and by
checking the hypervisors.
"""

import asyncio
import base64
import json
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, Final

import pytest
import XenAPI
from nats.errors import Error as NatsError

from pool_master.core.leases.lease import LeaseTimes
from shared.messaging.bus import BusUnavailable
from shared.messaging.topics import Topics
from shared.settings.ha_timeout import TIMEOUT_KEY, TIMEOUT_S_MIN
from tests.e2e.cluster.checks import assert_one_history, create, followers, guests, running_vm
from tests.integration.nats.attacks import intruder
from tests.support.cli import vmpool_on
from tests.support.cluster import HOST, PASSWORD, USER, RunningCluster, are_hosts_live
from tests.support.consoles import raw_console
from tests.support.keys import connection_to, proxy_of, session_at
from tests.support.nats_consumers import CONSUMER
from tests.support.pool import WAIT_TIMEOUT_S, refusal, until
from vmpool.machine.config.machine_files import AUTHORITY_S

pytestmark = pytest.mark.nats

# The lease duration, plus the time to self-fence, plus a margin.
LEASE_AND_FENCE_S: Final = LeaseTimes().dead_after_s() + 6.0
TOPICS: Final = Topics("pool")
FOREIGN: Final = b'{"type":"io.nats.jetstream.api.v1.stream_info_response"}'


def test_a_standby_names_the_leader_and_takes_over_all_that_is_in_flight(
    cluster: RunningCluster,
) -> None:
    vm, waiting = create(cluster, "patient"), create(cluster, "its client waits")
    until(lambda: standbys_name_the_leader(cluster), what="the standbys name the leader")

    with ThreadPoolExecutor(2) as threads:
        host = cluster.call_with_retry(lambda x: x.host.get_all()[0])
        # The host's agent is down, so the start is accepted but cannot be executed yet.
        name = cluster.call_with_retry(lambda x: x.host.get_name_label(host))
        cluster.parts[name].kill()
        task = cluster.call_with_retry(lambda x: x.Async.VM.start_on(vm, host, False, False))
        # These clients retry with the next leader. One receives the result of its call, and the
        # other receives the events.
        call = threads.submit(
            cluster.call_with_retry, lambda x: x.VM.start_on(waiting, host, False, False)
        )
        until(
            lambda: cluster.call_with_retry(lambda x: x.VM.get_current_operations(waiting)),
            what="the second start begins",
        )
        token = cluster.call_with_retry(lambda x: changes_since(x, "", 5.0)["token"])
        listening = threads.submit(
            cluster.call_with_retry, lambda x: changes_since(x, token, WAIT_TIMEOUT_S)
        )
        first = cluster.wait_for_leader()
        cluster.parts[first].kill()
        cluster.parts[name].start()
        assert call.result(WAIT_TIMEOUT_S) == ""
        assert listening.result(WAIT_TIMEOUT_S)["events"]

    ended = until(
        lambda: cluster.call_with_retry(lambda x: ended_status(x, task)), what="the task ends"
    )
    assert ended == "success"
    # References and event tokens come from the event log, so they are valid on every master.
    changes = cluster.call_with_retry(lambda x: changes_since(x, token, 5.0)["events"])
    assert {change["ref"] for change in changes} == {vm, waiting}
    uuids = cluster.call_with_retry(lambda x: [x.VM.get_uuid(ref) for ref in (vm, waiting)])
    assert guests(cluster) == dict.fromkeys(uuids, 1)
    cluster.parts[first].start()
    until(lambda: first in cluster.standbys(), what="the old leader follows")
    assert_one_history(cluster)


def standbys_name_the_leader(cluster: RunningCluster) -> bool:
    leader = cluster.leader()
    told = [cluster.refusal_of(name) for name in cluster.addresses if name != leader]
    return bool(leader) and told == [["HOST_IS_SLAVE", host_of(cluster.addresses[leader])]] * 2


def host_of(address: str) -> str:
    """Return the address as a master tells it to clients that ask at the same port."""
    return address.rpartition(":")[0]


def changes_since(xenapi: Any, token: str, wait_s: float) -> Any:
    return getattr(xenapi.event, "from")(["vm"], token, wait_s)


def ended_status(xenapi: Any, task: str) -> str:
    status = xenapi.task.get_status(task)
    return "" if status in {"pending", "cancelling"} else str(status)


# A debugger that stops only the main thread of a process, and returns the exit status of that
# process.
HANG: Final = """
import ctypes, os, sys
pid, trace = int(sys.argv[1]), ctypes.CDLL(None).ptrace
SEIZE, INTERRUPT, WALL = 0x4206, 0x4207, 0x40000000
assert (trace(SEIZE, pid, None, None), trace(INTERRUPT, pid, None, None)) == (0, 0)
while os.WIFSTOPPED(status := os.waitpid(pid, WALL)[1]):
    pass
print(os.waitstatus_to_exitcode(status))
"""


def test_a_hanging_leader_exits_and_reports_where_it_hung(cluster: RunningCluster) -> None:
    first = cluster.wait_for_leader()
    argv = [sys.executable, "-c", HANG, str(cluster.parts[first].pid)]
    ended = subprocess.run(argv, check=True, capture_output=True, timeout=2 * AUTHORITY_S)
    assert ended.stdout == b"1\n"
    # The stacks of all threads follow this header, so the end of the log may not include it.
    assert "Timeout (" in (cluster.data / "logs" / f"{first}.log").read_text()
    until(lambda: cluster.leader() not in {"", first}, what="another master is the leader")
    cluster.parts[first].start()
    until(lambda: first in cluster.standbys(), what="the old leader follows")


def test_a_clean_stop_hands_over(cluster: RunningCluster) -> None:
    first = cluster.wait_for_leader()
    assert cluster.parts[first].stop() == 0
    second = until(cluster.leader, what="a standby leads")
    assert second != first
    assert_one_history(cluster)


def test_a_frozen_leader_has_no_authority_when_it_wakes(
    cluster: RunningCluster,
) -> None:
    first = cluster.wait_for_leader()
    with cluster.parts[first].frozen():
        until(cluster.leader, what="another leader is elected")
        vm = create(cluster, "of the second term")
    until(lambda: first in cluster.standbys(), what="the old leader follows")
    assert cluster.call_with_retry(lambda x: x.VM.get_name_label(vm)) == "of the second term"
    assert_one_history(cluster)


def test_the_death_of_one_nats_server_fails_no_call_and_fences_nobody(
    cluster: RunningCluster,
) -> None:
    vm, uuid = running_vm(cluster, "steady")
    for name in ("nats1", "nats2", "nats3"):
        cluster.parts[name].kill()
        # A single call from a single client, without retries.
        with cluster.session() as xenapi:
            xenapi.VM.pause(vm)
            xenapi.VM.unpause(vm)
            assert are_hosts_live(xenapi)
        cluster.parts[name].start()
        until(lambda: cluster.current_replica_count() == 3, what="three servers hold the log again")
    assert guests(cluster) == {uuid: 1}
    assert_one_history(cluster)


def test_quorum_loss_stops_writes_harms_no_guest_and_needs_no_operator(
    cluster: RunningCluster,
) -> None:
    vm, uuid = running_vm(cluster, "survivor")
    with cluster.session() as xenapi:
        for name in ("nats1", "nats2"):
            cluster.parts[name].kill()
        lost_at = time.monotonic()
        code, *_ = refusal(xenapi.VM.pause, vm)
        assert code in {"HOST_STILL_BOOTING", "HOST_IS_SLAVE"}, code
    # Most of this time has already passed while waiting for the refusal. The hosts can reach each
    # other, so they do not self-fence.
    # Fixed delay: the duration of the fault.
    time.sleep(max(0.0, lost_at + LEASE_AND_FENCE_S - time.monotonic()))
    assert guests(cluster) == {uuid: 1}

    for name in ("nats1", "nats2"):
        cluster.parts[name].start()
    until(cluster.leader, what="a leader is elected again")
    until(
        lambda: cluster.call_with_retry(can_be_unpaused),
        what="the pool works again",
    )
    assert guests(cluster) in ({uuid: 1}, {})
    assert_one_history(cluster)


def can_be_unpaused(xenapi: Any) -> bool:
    (vm,) = xenapi.VM.get_by_name_label("survivor")
    try:
        if xenapi.VM.get_power_state(vm) == "Running":
            xenapi.VM.pause(vm)
        xenapi.VM.unpause(vm)
    except XenAPI.Failure:
        return False
    return True


def test_servers_with_empty_disks_are_filled_by_the_others(cluster: RunningCluster) -> None:
    vm = create(cluster, "kept")
    # given: the majority of the servers is lost, but one of their disks survives
    cluster.parts["nats2"].kill()
    lose_disk(cluster, "nats3")
    # when
    cluster.parts["nats2"].start()
    cluster.parts["nats3"].start()
    until(
        lambda: cluster.current_replica_count() == 3,
        what="all three log replicas are current again",
    )
    for server in ("nats1", "nats2"):
        lose_disk(cluster, server)
        cluster.parts[server].start()
        until(lambda: cluster.current_replica_count() == 3, what=f"{server} has it all again")
    # then: the data survives, although all disks to which it was first written are lost
    assert cluster.call_with_retry(lambda x: x.VM.get_name_label(vm)) == "kept"
    create(cluster, "after")
    assert_one_history(cluster)


def lose_disk(cluster: RunningCluster, server: str) -> None:
    cluster.parts[server].kill()
    shutil.rmtree(cluster.state(server))


# --- NATS accounts, which separate masters, hosts and consumers


def test_consoles_and_consumers_work_and_a_foreign_record_in_the_log_is_reported(
    cluster: RunningCluster,
) -> None:
    vm, _ = running_vm(cluster, "guarded")
    assert_console_speaks(cluster, vm)
    until(lambda: asyncio.run(plant(cluster)), what="the record is in the log")
    until(lambda: asyncio.run(can_read_events(cluster)), what="a consumer reads the events")
    until(lambda: cluster.call_with_retry(alerts), what="an alert reports the foreign record")
    cluster.call_with_retry(lambda x: x.VM.pause(vm))
    assert_one_history(cluster)
    with cluster.session() as xenapi:  # Other tests of this cluster expect no such alert.
        for ref, alert in xenapi.message.get_all_records().items():
            if alert["name"] == "LOG_FOREIGN_RECORD":
                xenapi.message.destroy(ref)


def assert_console_speaks(cluster: RunningCluster, vm: str) -> None:
    server = f"https://{cluster.addresses[cluster.wait_for_leader()]}"
    basic = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    headers = f"Authorization: Basic {basic}\r\n"
    with raw_console(server, f"/console?ref={vm}", headers=headers) as console:
        console.read_until(b"simulated guest")


async def plant(cluster: RunningCluster) -> bool:
    """Write a foreign record with a master's credentials, and return whether it was accepted."""
    master = await cluster.nats_of("master1")
    try:
        return await master.publish(TOPICS.log, FOREIGN) > 0
    except BusUnavailable:  # while nats-servers elect a leader
        return False
    finally:
        await master.close()


async def can_read_events(cluster: RunningCluster) -> bool:
    """Return whether a consumer can read the event of the VM's start."""
    async with intruder(cluster.nats_urls[0], cluster.nats_login(CONSUMER)) as client:
        subject = TOPICS.event("VM", "*", "VmStarted")
        try:
            await client.jetstream().get_last_msg(TOPICS.event_stream, subject, direct=True)
        except NatsError:
            return False
    return True


def alerts(xenapi: Any) -> list[str]:
    records = xenapi.message.get_all_records().values()
    return [x["body"] for x in records if x["name"] == "LOG_FOREIGN_RECORD"]


# --- leadership transfer


def all_known(cluster: RunningCluster) -> str:
    """Wait until the leader knows its standbys; return its name."""
    until(lambda: len(followers(cluster)) == 2, what="the leader knows the standbys")
    return cluster.wait_for_leader()


def step_down(cluster: RunningCluster, successor: str = "") -> None:
    cluster.call_with_retry(lambda x: x.pool.step_down_master(successor))


def test_a_leader_that_steps_down_is_followed_by_its_chosen_successor(
    cluster: RunningCluster,
) -> None:
    first = all_known(cluster)
    for name in sorted(cluster.addresses):
        if name != first:
            all_known(cluster)  # by this leader, too
            step_down(cluster, name)
            assert cluster.wait_for_leader() == name
    last = cluster.wait_for_leader()
    told = json.loads(vmpool_on(cluster, "master", "step-down", "--json"))
    assert told["leader"] not in {"", last}
    with cluster.session() as xenapi:
        assert refusal(xenapi.pool.step_down_master, "nobody")[0] == "HA_ABORT_NEW_MASTER"
        # The target is the leader's own machine, so the leader does not change.
        machine = cluster.wait_for_leader().replace("master", HOST)
        host = xenapi.host.get_by_uuid(cluster.host_uuids[machine])
        xenapi.pool.designate_new_master(host)
        assert xenapi.pool.recover_slaves() == []
        xenapi.pool.emergency_transition_to_master()
        xenapi.pool.enable_ha([], {TIMEOUT_KEY: str(TIMEOUT_S_MIN)})
        assert refusal(xenapi.pool.designate_new_master, host) == ["HA_IS_ENABLED"]
    assert_one_history(cluster)


def test_a_connected_client_learns_from_its_dead_session_who_leads(cluster: RunningCluster) -> None:
    """XenAPI's clients log in again upon SESSION_INVALID only, and only a login is answered with the leader's address."""
    address = cluster.addresses[all_known(cluster)]
    login = ("root", PASSWORD, "2.21", "a dashboard")
    with ExitStack() as connections, ThreadPoolExecutor(1) as thread:
        plain: Any = connections.enter_context(proxy_of(address))
        session = plain.session.login_with_password(*login)["Value"]
        listening = session_at(address)
        connections.callback(listening("close"))
        listening.xenapi.login_with_password(*login)
        next_events = getattr(listening.xenapi.event, "from")
        token = next_events([], "", 5.0)["token"]
        answer = thread.submit(refusal, next_events, [], token, 600.0)
        step_down(cluster)
        second = until(cluster.leader, what="a standby leads")
        # The SDK has logged in again automatically.
        assert answer.result(WAIT_TIMEOUT_S) == [
            "HOST_IS_SLAVE",
            host_of(cluster.addresses[second]),
        ]
        answered = plain.VM.get_all(session)
        assert answered["ErrorDescription"] == ["SESSION_INVALID", session]


def health(cluster: RunningCluster, name: str) -> tuple[int, dict[str, Any]]:
    connection = connection_to(cluster.addresses[name], 60.0)
    connection.request("GET", "/health")
    answer = connection.getresponse()
    told = answer.status, json.loads(answer.read())
    connection.close()
    return told


def test_load_balancers_are_told_who_leads(cluster: RunningCluster) -> None:
    first = all_known(cluster)
    second, _ = (name for name in cluster.addresses if name != first)
    until(lambda: health(cluster, first)[0] == 200, what="the leader knows that it leads")
    told = (503, {"is_leader": False, "leader": cluster.addresses[first], "has_sso": False})
    until(lambda: health(cluster, second) == told, what="the standby knows the leader")
    step_down(cluster, second)
    until(lambda: health(cluster, second)[0] == 200, what="the standby leads")
    assert health(cluster, first)[0] == 503
