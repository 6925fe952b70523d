"""Whichever process dies during an import from VMware, the repeated command completes it (I59)."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli import COMMAND_TIMEOUT_S, cluster_options
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.pool import until
from tests.support.vsphere.imports import DISK_SIZES, Importer
from tests.support.vsphere.server import needs_vsphere, running_vsphere
from vmpool.client.pool_client import open_client
from vmpool.client.settings import Target

pytestmark = [pytest.mark.nats, pytest.mark.nightly, needs_vsphere]
COMMANDS = ("copy", "copy", "cutover", "rollback")
# Each row is one import. It has the step of each of the COMMANDS before which a process dies.
ROWS = (
    ("_send 5", "_send 12", "_send 12", ""),
    ("VM.set_blocked_operations 1", "QueryChangedDiskAreas 2", "ShutdownGuest 1", ""),
    ("VM.set_other_config 1", "VM.snapshot 1", "ReconfigVM 1", ""),
    ("VBD.create 1", "save 2", "save 7", "VM.set_blocked_operations 1"),
    ("save 6", "RemoveSnapshot 1", "VM.set_blocked_operations 1", "VM.clean_shutdown 1"),
    ("", "VDI.destroy 2", "VM.start 1", "PowerOnVM 1"),
    ("", "", "VDI.destroy 1", "save 2"),
)
READERS = ("curl", "file")
# Each row runs with both victims and with both readers.
CASES = [
    *(("client", READERS[row % 2], row) for row in range(len(ROWS))),
    *(("leader", READERS[1 - row % 2], row) for row in range(len(ROWS))),
    *(("sigint", "curl", 0), ("host1", "file", 0)),
]


@pytest.fixture
def user(cluster: RunningCluster, tmp_path: Path) -> Iterator[Importer]:
    _, servers, *_, ca_file = options = cluster_options(cluster)
    target = Target(
        servers=(*servers.split(","),),
        user=USER,
        password=PASSWORD,
        ca_file=ca_file,
        is_insecure=False,
    )
    with running_vsphere(tmp_path) as server, open_client(target) as client:
        for size in DISK_SIZES:
            server.add_disk(size)
        yield Importer(server, client, tmp_path, cluster.data, options)


def interrupt(cluster: RunningCluster, user: Importer, name: str, step: str, victim: str) -> None:
    with user.spawn(name, step) as command:
        if victim in {"client", "sigint"}:
            command.send_signal(signal.SIGKILL if victim == "client" else signal.SIGINT)
        else:
            cluster.parts[cluster.wait_for_leader() if victim == "leader" else victim].kill()
        command.send_signal(signal.SIGCONT)
        cluster.start_parts()
        command.wait(COMMAND_TIMEOUT_S)
    cluster.wait_for_hosts()
    user.client.disconnect()
    user.assert_only_one_can_run()
    if victim == "sigint":
        user.assert_original_in_service()


@pytest.mark.parametrize(("victim", "reader", "row"), CASES)
def test_the_vm_arrives_and_never_runs_twice(
    cluster: RunningCluster, user: Importer, victim: str, reader: str, row: int
) -> None:
    call = user.client.call
    (host,) = call("host.get_by_name_label", "host1")
    config = {"location": str(cluster.data / user.directory.name)}
    sr = call("SR.create", host, config, "0", "imported", "", "file", "user", False, {})
    user.plan("--sr", sr, reader=reader)
    for name, step in zip(COMMANDS, ROWS[row], strict=True):
        if step:
            interrupt(cluster, user, name, step, victim)
        user.run(name)
        if name == "cutover":
            user.assert_arrived()
            (vm,) = call("VM.get_by_name_label", "web")
            call("VM.start", vm, False, False)
        else:
            user.assert_original_in_service()
    query = ("VDI.get_all_records_where", f'field "SR" = "{sr}" and field "managed" = "true"')
    until(lambda: all(x["VBDs"] for x in call(*query).values()), what="no disk is left")
