"""`vmpool validate` as a queued job. The hosts are simulated, so all checks are skipped."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from typing import Any, Final

import pytest

from pool_master.core.schema.default_records import disk_record
from shared.xenapi.refs import NULL, NULL_VM, VmRef, derive
from tests.support.cli import argv, environment, refusal, reset_sigint, vmpool
from tests.support.pool import RunningPool, running_pool, until
from tests.support.storage import vbd_record
from tests.support.validation import inventory, scratch_directory, worker_pids
from tests.support.vms import vm_record

JOB_ID: Final = derive("an earlier validation", "task")


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("validation"), hosts=2) as running:
        yield running


def default_sr(xenapi: Any) -> str:
    return str(xenapi.pool.get_default_SR(xenapi.pool.get_all()[0]))


def leave_vm(xenapi: Any) -> VmRef:
    """Create a halted VM with a disk and a network, as a killed validation leaves them."""
    disk = disk_record("left", default_sr(xenapi), 1 << 20)
    vdi = xenapi.VDI.create_for_job(disk, "validation", JOB_ID)
    network = xenapi.network.create_for_job({"other_config": {}}, "validation", JOB_ID)
    vif = {"device": "0", "network": network, "VM": NULL, "MAC": "", "MTU": "1500"}
    vif |= {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
    devices = [vbd_record(NULL_VM, vdi)], [vif]
    return VmRef(xenapi.VM.import_record(vm_record("left"), *devices, {}, "", "validation", JOB_ID))


def test_a_validation_removes_leftovers_but_nothing_of_a_user_and_does_not_pass_by_skipping(
    pool: RunningPool,
) -> None:
    assert "has not been validated yet" in refusal(pool, "validate", "--last")
    assert "nowhere" in refusal(pool, "validate", "--host", "nowhere")
    with pool.session() as xenapi:
        own = xenapi.VDI.create(disk_record("own", default_sr(xenapi), 1 << 20))
        running, suspended = leave_vm(xenapi), leave_vm(xenapi)
        clone = xenapi.VM.clone(running, "own clone")
        xenapi.VBD.create(vbd_record(running, own, userdevice="1"))
        for vm in (running, suspended):
            xenapi.VM.start(vm, False, False)
        xenapi.VM.suspend(suspended)
        xenapi.VM.set_blocked_operations(running, {"destroy": "no"})

        done = vmpool(pool, "validate", code=1)

        assert "The validation has not passed: 0 passed, 0 failed" in done.stdout
        assert "simulated" in done.stdout
        assert xenapi.pool.get_validation_objects() == {}
        assert not {running, suspended} & {*xenapi.VM.get_all()}
        (vbd,) = xenapi.VM.get_VBDs(clone)
        disks = {ref for ref, x in xenapi.VDI.get_all_records().items() if x["managed"]}
        assert disks == {own, xenapi.VBD.get_VDI(vbd)}
    assert (
        json.loads(vmpool(pool, "validate", "--last", "--json", code=1).stdout)["user"] == pool.user
    )
    (line,) = (x for x in vmpool(pool, "audit").stdout.splitlines() if "validated the pool" in x)
    assert pool.user in line


@pytest.mark.nightly
def test_ctrl_c_cancels_and_cleans_up_even_after_the_worker_was_killed(pool: RunningPool) -> None:
    with pool.session() as xenapi:
        before = inventory(xenapi)
        xenapi.VM.start_on(leave_vm(xenapi), *xenapi.host.get_by_name_label("host2"), False, False)
        pool.kill("host2", signal.SIGSTOP)  # The first cleanup now waits for this host.
        with subprocess.Popen(
            argv("validate"),
            env=environment(pool.data),
            stderr=subprocess.PIPE,
            text=True,
            preexec_fn=reset_sigint,
        ) as command:
            try:
                assert command.stderr is not None
                assert "Removing temporary" in command.stderr.readline()
                assert "OTHER_OPERATION_IN_PROGRESS" in refusal(pool, "validate")
                (worker,) = worker_pids(pool)
                scratch = scratch_directory(worker)
                os.kill(worker, signal.SIGKILL)
                command.send_signal(signal.SIGINT)
                until(lambda: job_statuses(xenapi) == ["cancelling"], what="it is cancelled")
                pool.kill("host2", signal.SIGCONT)
                assert "the validation was cancelled" in command.stderr.read()
                assert command.wait() == 130
            finally:
                pool.kill("host2", signal.SIGCONT)
                command.kill()
        assert inventory(xenapi) == before
        assert not scratch.exists()


def job_statuses(xenapi: Any) -> list[str]:
    return [job["status"] for job in xenapi.task.get_jobs() if job["kind"] == "validation"]


@pytest.mark.nightly
def test_a_disk_that_cannot_be_deleted_is_reported_and_removed_later(pool: RunningPool) -> None:
    with pool.session() as xenapi:
        before, pbds = inventory(xenapi), xenapi.SR.get_PBDs(default_sr(xenapi))
        leave_vm(xenapi)
        for pbd in pbds:
            xenapi.PBD.unplug(pbd)
        report = json.loads(vmpool(pool, "validate", "--json", code=1).stdout)
        rows = [(x["subject"], x["outcome"]) for x in report["checks"] if x["area"] == "cleanup"]
        assert rows == [("disk left", "failed")]
        for pbd in pbds:
            xenapi.PBD.plug(pbd)
        until(lambda: not job_statuses(xenapi), what="the pool has cleaned up")
        assert inventory(xenapi) == before
