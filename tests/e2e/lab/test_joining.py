"""Clean machines form an encrypted pool with `vmpool pool init` and `join`.

No file is written manually.
"""

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from shared.xenapi.refs import role_ref
from tests.e2e.lab.marks import NEEDS_MACHINES
from tests.e2e.lab.pools import (
    START_S_MAX,
    agent_starts,
    answers,
    client_of,
    creates,
    hosts_with_storage,
    is_replicated,
    joins,
    listens,
    live,
    target_of,
    verify_log,
    vms_being_created,
    vms_being_created_anywhere,
)
from tests.support.http import download
from tests.support.lab.hostile_guests import (
    assert_guest_only_bridges_are_closed,
    assert_guests_cannot_impersonate,
)
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.nfs import fake_nfs_mount
from tests.support.pool import until
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.machine.config.machine_files import SYSTEMD
from vmpool.machine.config.nats_config import CLIENT_PORT

pytestmark = NEEDS_MACHINES
CUT_S = 15.0
QUORUM_LOSS_S = 35.0
PRINT_VOTERS = """
import asyncio, sys
from shared.messaging.nats_bus import Credentials, connect
from shared.tls.contexts import TlsSettings
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.log_store.replication import _fetch_voters

async def main():
    tls = TlsSettings(authority="/etc/vmpool/cacert.pem").client_context()
    login = Credentials(user="server", password=PlanStore().read().nats_passwords["server"], tls=tls)
    bus = await connect([f"tls://{sys.argv[1]}:4222"], name="test", credentials=login)
    print(*(each.name for each in await _fetch_voters(bus)))
    await bus.close()

asyncio.run(main())
"""


def token_of_new_admin(master: CleanMachine, root: PoolClient, name: str) -> tuple[str, str]:
    """Return a join token, created as in the web UI, and the subject that created it."""
    asked = (name, role_ref("pool-admin"), "29991231T00:00:00Z", list[str]())
    target = replace(target_of([master]), password=root.call("subject.create_token", *asked))
    with open_client(target, response_timeout_s=30) as client:
        token = client.call("pool.create_join_token")
    subjects = root.call("subject.get_all_records").items()
    return token, next(ref for ref, each in subjects if each["subject_identifier"] == name)


@pytest.mark.nightly
def test_a_machine_joins_with_a_token_and_is_removed_with_one_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    share = tmp_path / "nas/vms"
    fake_nfs_mount(share.parent, monkeypatch)
    share.mkdir(parents=True)
    with clean_machines(tmp_path, "join", 2, CleanMachine) as (first, second):
        init = ("pool", "init", "--name", first.name, "--masters", "1", "--bridge", "--shared")
        assert "own disk" in first.run(*init, "/var/lib").stderr
        first.vmpool(*init, "nas:/vms")
        first.start("pool", "run")
        until(lambda: answers(first), what="n1 accepts joining machines", timeout_s=START_S_MAX)
        until(lambda: live([first]) == 1, what="the first host is live", timeout_s=START_S_MAX)
        with client_of([first]) as client:
            (token, _), (revoked, creator) = (token_of_new_admin(first, client, x) for x in "ab")
            client.call("subject.destroy", creator)
        assert "revoked" in second.run("pool", "join", revoked, "--name", second.name).stderr
        join = ("pool", "join", token, "--name", second.name)
        share.rename(tmp_path / "away")
        assert "nas:/vms cannot be mounted: " in second.run(*join).stderr
        (tmp_path / "away").rename(share)
        with subprocess.Popen(second.argv(sys.executable, "-m", "http.server", "443")) as other:
            until(lambda: is_open(second, 443), what="another process listens on port 443")
            assert "uses port 443" in second.run(*join).stderr
            other.terminate()
        joined = second.vmpool(*join)
        assert "`sudo vmpool network bridge` to connect them" in joined
        second.vmpool("network", "bridge")
        second.start("pool", "run")
        until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
        until(lambda: hosts_with_storage(first) == 2, what="SR is shared", timeout_s=START_S_MAX)
        (network,) = json.loads(first.vmpool("network", "list", "--json"))
        assert (network["bridge"], len(network["PIFs"])) == ("br0", 2)
        assert_guests_cannot_impersonate(first, host=second)
        assert_guest_only_bridges_are_closed(second)
        first.vmpool("vm", "create", "web", "--disk", "16MiB")
        assert "this machine is in a pool" in " ".join(first.run("up").stderr.split())
        (share.parent / "more").mkdir()
        change_storage(first, "nas:/more")
        until(lambda: hosts_with_storage(first) == 2, what="new SR works", timeout_s=START_S_MAX)
        (disk,) = json.loads(first.vmpool("vdi", "list", "--json"))
        first.vmpool("vdi", "migrate", disk["uuid"], "--sr", "nas:/more")
        first.vmpool("sr", "forget", "Shared storage")
        assert_clients_are_led_from(second, first)
        (second.directory / "etc/vmpool/master.toml").touch()
        until(lambda: not listens(second, 443), what="the port is free for its own master")

        # The removal waits until the host's lease has expired, because its keys are revoked.
        first.vmpool("host", "remove", second.name)
        assert live([first]) == 1


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_running_pool_grows_to_three_masters_and_survives_the_loss_of_any(tmp_path: Path) -> None:
    """The third has no guests: with it, two machines survive the loss of one."""
    with clean_machines(tmp_path, "grow", 3, CleanMachine) as machines:
        first, second, third = machines
        told = first.vmpool("pool", "init", "--name", first.name)
        assert "vmpool validate" in told
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        assert creates([first], "before")
        flip_bit_in_log(first)
        until(lambda: is_repaired([first], first), what="the only log store is repaired")
        assert creates([first], "after")

        # More writes would outpace the throttled scan that has to find the damage.
        with vms_being_created(first, pause_s=0.5) as created:
            for machine, options in ((second, []), (third, ["--no-guests"])):
                machine.vmpool("pool", "join", told.split()[-1], "--name", machine.name, *options)
                machine.start("pool", "run")
                told = first.vmpool("pool", "token") if machine is second else ""
            until(
                lambda: is_replicated(first),
                what="the event log has three replicas",
                timeout_s=START_S_MAX,
            )
            until(lambda: live(machines) == 2, what="both hosts are live", timeout_s=START_S_MAX)
            flip_bit_in_log(second)
            until(
                lambda: is_repaired(machines, second),
                what="the second machine's log store is repaired",
            )

        for number, machine in enumerate(machines):
            machine.stop()
            others, name = [each for each in machines if each is not machine], f"without {number}"
            until(partial(creates, others, name), what="the other machines can create a VM")
            created.append(name)
            machine.start("pool", "run")
            until(
                lambda: live(machines) == 2, what="both hosts are live again", timeout_s=START_S_MAX
            )
        with client_of(machines) as client:
            names = [vm["name_label"] for vm in client.call("VM.get_all_records").values()]
        assert {*created, "before", "after"} <= {*names}


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_a_host_replaces_a_master_that_leaves_or_dies(
    tmp_path: Path,
) -> None:
    with clean_machines(tmp_path, "leave", 5, CleanMachine) as machines:
        first, second, third, *hosts = machines
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        for machine in machines[1:]:
            token = first.vmpool("pool", "token").split()[-1]
            machine.vmpool("pool", "join", token, "--name", machine.name)
            machine.start("pool", "run")
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        until(lambda: live(machines) == 5, what="all hosts are live", timeout_s=START_S_MAX)
        creates(machines, "before")

        first.vmpool("host", "remove", third.name)
        assert copies([first]) == {first.name, second.name, hosts[0].name}
        # Masters and agents would stay connected to its nats-server, which has no routes.
        assert not is_open(third, CLIENT_PORT)
        assert live([first]) == 4
        third.shut_down()

        second.stop()
        first.vmpool("host", "remove", second.name, "--dead", "its power supply has burnt")
        masters = {first.name, *(host.name for host in hosts)}
        assert copies([first]) == masters
        until(lambda: listed(first) == masters, what="the removed masters are no longer listed")

        second.start(
            "pool", "run"
        )  # The machine was repaired, and does not know that it was removed.
        agent = second.directory / SYSTEMD / "vmpool-agent.service"
        until(
            lambda: not agent.exists(),
            what="the removed machine has deleted its agent unit",
            timeout_s=START_S_MAX,
        )
        until(lambda: not is_open(second, CLIENT_PORT), what="its nats-server has stopped")
        assert copies([first]) == masters
        assert live([first]) == len(masters)

        first.stop()
        until(partial(creates, hosts, "after"), what="the new masters continue without the first")
        with client_of(hosts) as client:
            names = {vm["name_label"] for vm in client.call("VM.get_all_records").values()}
        assert {"before", "after"} <= names


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_pool_of_two_survives_the_loss_of_a_second_machine_that_has_replaced_another(
    tmp_path: Path,
) -> None:
    """The removed machine's nats-server must not count towards the quorum."""
    with clean_machines(tmp_path, "swap", 3, CleanMachine) as machines:
        first, second, third = machines
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        joins(first, second)
        until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
        until(lambda: second.name in voters(first), what="the second server votes")
        first.vmpool("host", "remove", second.name)
        second.shut_down()
        joins(first, third)
        found = until(lambda: third.name in (x := voters(first)) and x, what="the third one votes")
        assert found == {first.name, f"{first.name}-arbiter", third.name}

        third.stop()
        # Fixed delay: NATS needs this long to notice a lost quorum.
        time.sleep(QUORUM_LOSS_S)
        # A master that already leads would continue without the quorum.
        (master,) = first.pids("vmpool-master\0--config")
        os.kill(master, signal.SIGKILL)

        until(partial(creates, [first], "after"), what="the first machine works alone")


@pytest.mark.nightly
@pytest.mark.timeout(5400)
def test_nothing_acknowledged_is_lost_if_the_network_breaks_while_masters_join_and_leave(
    tmp_path: Path,
) -> None:
    with clean_machines(tmp_path, "part", 4, CleanMachine) as machines:
        first, second, third, fourth = machines
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        joins(first, second)
        until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
        assert creates(machines, "before")
        flip_bit_in_log(first)
        until(lambda: is_repaired(machines, first), what="the only log store is repaired")

        with vms_being_created_anywhere(machines) as created:
            joins(first, third)
            for machine in (third, second, first):
                cut_off(machine)
            until(
                lambda: is_replicated(first),
                what="the event log has three replicas",
                timeout_s=START_S_MAX,
            )
            joins(first, fourth)
            until(lambda: live(machines) == 4, what="all hosts are live", timeout_s=START_S_MAX)
            until(
                lambda: first.run("host", "remove", third.name).returncode == 0,
                what="a master may leave",
                timeout_s=START_S_MAX,
            )
            for machine in (fourth, second, first):
                cut_off(machine)
            third.shut_down()
            expected = {first.name, second.name, fourth.name}
            until(
                lambda: copies(machines) == expected,
                what="the log replicas are on the expected machines",
            )
        with client_of(machines) as client:
            names = {vm["name_label"] for vm in client.call("VM.get_all_records").values()}
        assert {*created, "before"} <= names
        verify_log(first)


def cut_off(machine: CleanMachine) -> None:
    """Pull its cable for some seconds, whatever happens in them."""
    machine.set_cable(is_plugged=False)
    # Fixed delay: the duration of the fault.
    time.sleep(CUT_S)
    machine.set_cable(is_plugged=True)


def copies(machines: Sequence[CleanMachine]) -> set[str]:
    """Which masters have all of the log."""
    with client_of(machines) as client:
        masters = client.call("pool.get_masters")
    return {name for name, master in masters.items() if master["log_store_state"] == "complete"}


def assert_clients_are_led_from(host: CleanMachine, master: CleanMachine) -> None:
    """Log in at a host without a master, and read its measurements at its own address."""
    target = replace(target_of([host]), password=target_of([master]).password)
    context = ssl.create_default_context(cafile=target.ca_file)
    with open_client(target) as client:
        assert client.server == f"https://{host.address}", "a client with one server is forwarded"
    with open_client(replace(target, servers=target.servers * 2)) as client:
        assert client.server == f"https://{master.address}"
        (uuid,) = (
            x["uuid"]
            for x in client.call("host.get_all_records").values()
            if x["name_label"] == host.name
        )
        session = client.connection()[1]
        asked = f"https://{host.address}/rrd_updates?host=true&json=true&start=-600&session_id={session}"

        def legend() -> list[str]:
            return list(json.loads(download(asked, context=context))["meta"]["legend"])

        found = until(legend, what="the host has metrics", timeout_s=START_S_MAX)
        assert {entry.split(":")[2] for entry in found} == {uuid}


def voters(machine: CleanMachine) -> set[str]:
    """Return the names of the nats-servers in JetStream's Raft meta group."""
    return {*machine.command(sys.executable, "-c", PRINT_VOTERS, machine.address).split()}


def is_open(machine: CleanMachine, port: int) -> bool:
    """Return whether any process listens on the port."""
    with socket.socket() as probe:
        return probe.connect_ex((machine.address, port)) == 0


def flip_bit_in_log(machine: CleanMachine) -> None:
    """Change what the machine's nats-server has on its disk."""
    # On a server that was filled from its peers, the block files start at a different number, and
    # one may be empty.
    blocks = machine.directory.glob("var/lib/vmpool/nats/jetstream/*/streams/*-log/msgs/*.blk")
    block = max(blocks, key=lambda file: file.stat().st_size)
    with block.open("r+b") as file:
        middle = block.stat().st_size // 2
        file.seek(middle)
        (byte,) = file.read(1)
        file.seek(middle)
        file.write(bytes([byte ^ 1]))


def is_repaired(machines: Sequence[CleanMachine], machine: CleanMachine) -> bool:
    """Return whether the pool has reported a log store as damaged and then as repaired."""
    try:
        with client_of(machines) as client:
            messages = client.call("message.get_all_records").values()
    except ClientError:
        return False
    told = {each["name"] for each in messages if each["body"].startswith(f"{machine.name}: ")}
    return {"LOG_STORE_DAMAGED", "LOG_STORE_REPAIRED"} <= told and machine.name in copies(machines)


def listed(machine: CleanMachine) -> set[str]:
    """The names of all masters that the pool counts."""
    with client_of([machine]) as client:
        return {*client.call("pool.get_masters")}


def change_storage(machine: CleanMachine, share: str) -> None:
    """Change the pool's storage, and wait until both agents have restarted with it."""
    before = agent_starts(machine)
    machine.vmpool("pool", "storage", share)
    until(
        lambda: len(agent_starts(machine) - before) == 2,
        what="both agents have restarted",
        timeout_s=START_S_MAX,
    )
