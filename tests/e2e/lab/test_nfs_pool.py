"""Machines mount a shared NFS export automatically, on joining and after a power cut.

If this machine's kernel cannot serve NFS, test_other_kernel.py runs this test under a kernel that
can.
"""

from functools import partial
from pathlib import Path

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from tests.e2e.lab.pools import answers, client_of, hosts_with_storage, live
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.nfs import needs_nfs_server, running_nfs_server
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
    needs_nfs_server,
]
# The second kernel runs as a slow process.
START_S_MAX = 900.0


def test_machines_mount_the_shared_storage_when_they_join_and_after_a_power_cut(
    tmp_path: Path,
) -> None:
    export = tmp_path / "export"
    with (
        clean_machines(tmp_path, "nfspool", 2, CleanMachine) as machines,
        running_nfs_server(export, str(machines[0].network.subnet)),
    ):
        first, second = machines
        share = f"{first.network.gateway}:/"
        options = ("--name", first.name, "--masters", "1", "--shared", share)
        told = first.vmpool("pool", "init", *options)
        first.start("pool", "run")
        until(lambda: answers(first), what="n1 accepts joining machines", timeout_s=START_S_MAX)
        second.vmpool("pool", "join", told.split()[-1], "--name", second.name)
        second.start("pool", "run")
        until(
            partial(both_use, machines, share),
            what="both hosts use the share",
            timeout_s=START_S_MAX,
        )
        assert (export / "iso").is_dir()
        (export / "iso/tiny.iso").touch()
        until(
            lambda: has_disk(first, "tiny.iso"),
            what="the pool lists the ISO file",
            timeout_s=START_S_MAX,
        )

        for machine in machines:
            machine.stop()
        for machine in machines:
            machine.start("pool", "run")
        until(
            partial(both_use, machines, share),
            what="both hosts use the share again",
            timeout_s=START_S_MAX,
        )
        assert "cannot use" not in first.vmpool("status")


def both_use(machines: list[CleanMachine], share: str) -> bool:
    """Return whether all hosts are live, use the default SR, and have mounted the share."""
    return (
        live(machines[:1]) == len(machines)
        and hosts_with_storage(machines[0]) == len(machines)
        and all(has_mounted(machine, share) for machine in machines)
    )


def has_mounted(machine: CleanMachine, share: str) -> bool:
    """Return whether the machine has mounted the share in the directory for SRs."""
    lines = [line.split() for line in machine.mounts().splitlines()]
    return any(
        (line[0], line[2]) == (share, "nfs4") and line[1].startswith("/run/vmpool/srs/")
        for line in lines
    )


def has_disk(machine: CleanMachine, name: str) -> bool:
    """Return whether the pool has a VDI with this name."""
    with client_of([machine]) as client:
        return bool(client.call("VDI.get_by_name_label", name))
