"""A rolling upgrade on a cluster of real processes."""

import sys
from pathlib import Path

import pytest

from pool_master.core.log.hash_chain import LOG_FORMAT
from tests.e2e.cluster.checks import create, followers
from tests.support.cluster import RunningCluster, running_cluster
from tests.support.pool import refusal, until

pytestmark = pytest.mark.nats

EXIT_BROKEN_HISTORY = 3
# Simulates the master of a later release, which reads and writes a different log format.
NEXT_RELEASE = (
    "import pool_master.core.log.hash_chain as records;"
    "records.LOG_FORMAT += 1;"
    "records.UnsealedRecord.__init__.__kwdefaults__['schema_version'] = records.LOG_FORMAT;"
    "from pool_master.__main__ import main; main()"
)


def upgrade(cluster: RunningCluster, name: str) -> None:
    part = cluster.parts[name]
    if part.is_running:
        assert part.stop() == 0
    arguments = part.argv[part.argv.index("pool_master") + 1 :]
    part.argv = [sys.executable, "-c", NEXT_RELEASE, *arguments]
    part.start()
    until(lambda: name in cluster.standbys(), what=f"{name} follows")


def test_a_newer_master_writes_only_once_every_living_one_reads_it(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "c", masters=3, hosts=1) as cluster:
        vm = create(cluster, "of the old release")
        first = cluster.wait_for_leader()
        second, third = (name for name in sorted(cluster.addresses) if name != first)
        upgrade(cluster, second)
        cluster.parts[first].kill()
        # Regardless of which is faster, the old master of the remaining two must win.
        assert until(cluster.leader, what="the old standby leads") == third
        upgrade(cluster, first)
        newer = dict.fromkeys((first, second), str(LOG_FORMAT + 1))
        until(
            lambda: followers(cluster) == newer, what="the old leader knows the upgraded standbys"
        )
        with cluster.session() as xenapi:
            assert "no other master" in refusal(xenapi.pool.step_down_master, "")[1]
        assert cluster.parts[third].stop() == 0
        assert until(cluster.leader, what="a new leader is elected") in {first, second}
        assert cluster.call_with_retry(lambda x: x.VM.get_name_label(vm)) == "of the old release"

        cluster.parts[third].start()
        code = until(lambda: cluster.parts[third].exit_code, what="the old release ends")
        assert code == EXIT_BROKEN_HISTORY
        assert "upgrade vmpool" in cluster.parts[third].log.read_text()
