"""Recovery after all nats-servers have lost their disks.

The masters refuse to continue, and print instructions that restore the pool.
"""

import asyncio
import json
from pathlib import Path

import pytest

from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.log.follower import RESTORE_COMMAND, STALE_LEADER_TIMEOUT_S
from pool_master.shell.log.replica import LogReplica
from tests.e2e.cluster.checks import assert_one_history, create, guests
from tests.e2e.cluster.lost_logs import starts, wipe_servers
from tests.support.cli import run_vmpool
from tests.support.cluster import RunningCluster, are_hosts_live, running_cluster
from tests.support.pool import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.nats

EXIT_BROKEN_HISTORY = 3


def restore(cluster: RunningCluster, *words: str, code: int = 0) -> str:
    """Restore the log from the first master's copy; return what is said, or why it is refused."""
    config = str(cluster.config("master1"))
    command = ("log", "restore", "--config", config, "--from-replica", *words)
    done = run_vmpool(cluster.data, *command, code=code)
    return done.stderr if code else done.stdout


def last_copied(cluster: RunningCluster) -> ReplicaRecord:
    """The last record in the first master's copy."""

    async def read() -> ReplicaRecord:
        replica = await LogReplica.open(cluster.state("master1") / "log.sqlite")
        try:
            last = await replica.tail()
        finally:
            await replica.close()
        assert last is not None
        return last

    return asyncio.run(read())


@pytest.mark.nightly
def test_a_log_that_every_server_has_lost_is_restored_from_the_log_replicas(
    tmp_path: Path,
) -> None:
    with running_cluster(tmp_path / "c", hosts=2) as cluster:
        vm = create(cluster, "kept")
        host = cluster.call_with_retry(lambda x: x.host.get_all()[0])
        cluster.call_with_retry(lambda x: x.VM.start_on(vm, host, False, False))
        uuid = cluster.call_with_retry(lambda x: x.VM.get_uuid(vm))
        assert "is the leader: stop it first" in restore(cluster, "--dry-run", code=1)

        for name in cluster.addresses:
            cluster.parts[name].stop()
        term = last_copied(cluster).term
        wipe_servers(cluster)
        cluster.parts["master1"].start()
        code = until(
            lambda: cluster.parts["master1"].exit_code,
            what="the master refuses",
            timeout_s=STALE_LEADER_TIMEOUT_S + WAIT_TIMEOUT_S,
        )
        assert code == EXIT_BROKEN_HISTORY
        assert RESTORE_COMMAND in cluster.parts["master1"].log.read_text()

        # The runbook asks for all log replicas, because only the last leader's may be complete.
        others = [str(cluster.state(name) / "log.sqlite") for name in ("master2", "master3")]
        told = json.loads(restore(cluster, "--dry-run", "--json", *others))
        assert (told["stream_records"], told["restored"]) == (0, 0)
        assert "--yes" in restore(cluster, "--json", *others, code=1)
        told = json.loads(restore(cluster, "--json", "--yes", *others))
        assert told["restored"] == told["missing"] == told["replica_records"] > 0
        assert "nothing to restore" in restore(cluster, *others)

        for name in cluster.addresses:
            cluster.parts[name].start()
        until(lambda: cluster.call_with_retry(are_hosts_live), what="the hosts are back")
        assert cluster.call_with_retry(lambda x: x.VM.get_power_state(vm)) in {"Running", "Halted"}
        second = create(cluster, "after")
        # A host that had no lease for too long is first declared dead, and then rejoins.
        until(
            lambda: cluster.call_with_retry(lambda x: starts(x, second, host)),
            what="the VM starts on its host",
        )
        assert guests(cluster)[cluster.call_with_retry(lambda x: x.VM.get_uuid(second))] == 1
        assert guests(cluster)[uuid] <= 1
        assert_one_history(cluster)
        # The bucket's revisions restarted from zero, so a term derived only from them would
        # decrease.
        assert last_copied(cluster).term > term


def forget_copy(cluster: RunningCluster, master: str) -> None:
    for path in cluster.state(master).glob("log.sqlite*"):
        path.unlink()


@pytest.mark.nightly
def test_a_second_history_is_noticed_and_the_first_one_can_be_chosen(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "c", hosts=1) as cluster:
        vm = create(cluster, "of the first history")
        # The last leader's log replica is complete. A standby's replica may lack the newest
        # records.
        cluster.parts["master3"].stop()
        cluster.parts["master2"].stop()
        until(
            lambda: cluster.leader() == "master1",
            what="master1, which has the complete log, is the leader",
        )
        cluster.parts["master1"].stop()
        wipe_servers(cluster)
        # given: a master without a log replica has started a new pool on empty servers
        forget_copy(cluster, "master2")
        cluster.parts["master2"].start()
        until(lambda: cluster.leader() == "master2", what="master2 is the leader of a new pool")
        label = "of the first history"
        assert cluster.call_with_retry(lambda x: x.VM.get_by_name_label(label)) == []
        # A shorter history would count as data loss. The length of the first history varies between
        # runs.
        for number in range(last_copied(cluster).position):
            create(cluster, f"of the second {number}")
        cluster.parts["master1"].start()
        code = until(
            lambda: cluster.parts["master1"].exit_code, what="master1 refuses to run and exits"
        )
        assert code == EXIT_BROKEN_HISTORY
        assert "the replica's record is intact" in cluster.parts["master1"].log.read_text()
        # when: the steps of the runbook are followed
        cluster.parts["master2"].stop()
        assert "contradicts the stream" in restore(cluster, "--dry-run", code=1)
        wipe_servers(cluster)
        restore(cluster, "--yes")
        for name in ("master2", "master3"):
            forget_copy(cluster, name)
        for name in cluster.addresses:
            cluster.parts[name].start()
        # then
        until(cluster.leader, what="a leader is elected")
        assert cluster.call_with_retry(lambda x: x.VM.get_name_label(vm)) == "of the first history"
        assert_one_history(cluster)
