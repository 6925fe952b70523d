"""A machine that has joined after the master's image returns to the pool with its running guests."""

import shutil

import pytest

from tests.e2e.lab.guide_reader import GUIDE_MARKS
from tests.e2e.lab.runbooks import install, last_record, pool_of, report, start_on, token, wait
from tests.support.lab.recorder import KERNELS, new_recorder, polling

pytestmark = [*GUIDE_MARKS, pytest.mark.timeout(1800)]


@pytest.mark.parametrize("masters", [1, 3], ids=["host", "second master"])
def test_a_late_machine_keeps_its_guest(package, tmp_path, masters):
    shared = f"--masters {masters} --shared /srv/vms --allow-local-disk"
    with pool_of(tmp_path, package, members=1, spare=1, options=shared) as reader:
        master = reader.usual
        shutil.copytree(master.directory / KERNELS, master.shared / "vms/kernel")
        (master.shared / "user-data").write_text("#cloud-config\n")
        options = ("--disk", "64MiB", "--tpm", "--cloud-init", "/srv/user-data")
        db = new_recorder(master, "db", *options, disks=0, kernels="/srv/vms/kernel")
        reader.type("vmpool vm snapshot db first")
        reader.type("vmpool vm stop db --force || true")
        master.stop()
        master.save_image(tmp_path / "image")
        master.boot()
        reader.wait_for_hosts(1)
        install(reader, "n2")
        reader.type(f"vmpool pool join {token(reader)}", on="n2")
        reader.wait_for_hosts(2)
        start_on(reader, "db", "n2")
        with polling(db):
            db.wait_for_run(0)

        master.stop()
        master.restore_image(tmp_path / "image")
        master.boot()
        reader.wait_for_hosts(2)
        entries = report(reader)
        assert [x for x in entries if x["kind"] == "decision"] == []
        written, runs = last_record(db), len(db.runs)
        wait(lambda: last_record(db) > written, what="the guest still writes")
        assert runs == len(db.runs) == 1
        assert "n2" in master.vmpool("vm", "show", "db")

        reader.type("vmpool vm stop db --force")
        acknowledged = last_record(db)
        start_on(reader, "db", "n1")
        with polling(db):
            assert db.wait_for_run(runs).found_at_boot["vda"] >= acknowledged
