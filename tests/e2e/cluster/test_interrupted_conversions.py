"""Whichever process dies during a conversion, the VM is unchanged or converted (I58)."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import conversions
from tests.support.cli import COMMAND_TIMEOUT_S, cluster_options, environment
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.conversions import CONVERTED, STEPS, UNCHANGED, create_guest, state_of
from tests.support.pool import until
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import Target
from vmpool.importing import overlays
from vmpool.importing.conversion import convert_vm
from vmpool.importing.options import ConversionOptions

pytestmark = [pytest.mark.nats, conversions.needs_virt_v2v]
IN_CI = ("client", "second upload")
# These steps make the same call as their second ones, with less to clean up.
ONLY_FOR_CLIENT = ("first clone", "first upload")
CASES = [
    pytest.param(victim, step, marks=() if (victim, step) == IN_CI else pytest.mark.nightly)
    for victim in ("client", "host1", "leader", "sigterm")
    for step in STEPS
    if victim == "client" or step not in ONLY_FOR_CLIENT
]


@contextmanager
def stopped_before(
    cluster: RunningCluster, step: str, uuid: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `vmpool vm convert` up to a step, and yield its stopped process."""
    argv = [sys.executable, "-m", conversions.__name__, str(overlays.SCRIPT), STEPS[step]]
    argv += [*cluster_options(cluster), "vm", "convert", uuid]
    with subprocess.Popen(argv, env=environment(cluster.data)) as command:
        try:
            assert os.WIFSTOPPED(os.waitpid(command.pid, os.WUNTRACED)[1])
            yield command
        finally:
            command.kill()


@pytest.mark.parametrize(("victim", "step"), CASES)
def test_no_death_leaves_a_partly_converted_vm_or_a_clone(
    cluster: RunningCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, victim: str, step: str
) -> None:
    conversions.use_script(monkeypatch, conversions.write_script(tmp_path))
    _, servers, *_, ca_file = cluster_options(cluster)
    target = Target(
        servers=(*servers.split(","),),
        user=USER,
        password=PASSWORD,
        ca_file=ca_file,
        is_insecure=False,
    )
    with open_client(target) as client:
        (host,) = client.call("host.get_by_name_label", "host1")
        config = {"location": str(cluster.data / tmp_path.name)}
        sr = client.call("SR.create", host, config, "0", "moved", "", "file", "user", False, {})
        uuid = client.call("VM.get_uuid", vm := create_guest(client, sr))
    with stopped_before(cluster, step, uuid) as command:
        if victim in {"client", "sigterm"}:
            command.send_signal(signal.SIGKILL if victim == "client" else signal.SIGTERM)
        else:
            cluster.parts[cluster.wait_for_leader() if victim == "leader" else victim].kill()
        command.send_signal(signal.SIGCONT)
        cluster.start_parts()
        code = command.wait(COMMAND_TIMEOUT_S)
    cluster.wait_for_hosts()
    with open_client(target) as client:
        assert state_of(client, vm) == (UNCHANGED if code else CONVERTED)
        snapshot = convert_vm(client, BackgroundProgress(), vm, ConversionOptions())
        assert state_of(client, snapshot) == (UNCHANGED if code else CONVERTED)
        assert state_of(client, vm) == CONVERTED
        assert client.call("VM.get_blocked_operations", vm) == {}
        query = ("VDI.get_all_records_where", f'field "SR" = "{sr}" and field "managed" = "true"')
        until(lambda: all(x["VBDs"] for x in client.call(*query).values()), what="no disk is left")
