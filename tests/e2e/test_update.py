"""Pool updates that run into problems, with simulated hosts.

tests/e2e/lab/test_package.py covers a complete update.
"""

import hashlib
import os
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from deploy.package.signing import SigningKey
from pool_master.core.hosts.update_order import Machine as Updated
from pool_master.core.hosts.update_order import machines_in_update_order
from pool_master.shell.transfers.updates import PACKAGES
from shared.settings.definitions import EVACUATED_FOR_UPDATE, RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.jobs import UpdateJob
from shared.xenapi.product import PRODUCT
from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import UNREAD_BYTES, plan_of, target_of
from tests.e2e.sdk.transfers import ask, new_disk, put
from tests.support.pool import RunningPool, until
from tests.support.small_package import new_key, small_package
from vmpool.client.errors import OperationError
from vmpool.client.job_queue import list_jobs, run_and_report
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress, Notice
from vmpool.machine.config.machine_files import MASTER_DATA
from vmpool.machine.config.plan import with_installation_failure
from vmpool.machine.jobs.pool_update import run_update
from vmpool.machine.jobs.rolling_update import RollingUpdate


def test_an_update_that_fails_leaves_its_machine_in_service_with_its_vms(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    target = target_of(pool)
    asked: list[str] = []
    places: list[str] = []

    def fail(batch: Sequence[Updated]) -> None:
        asked.extend(machine.host for machine in batch)
        places.append(xenapi.VM.get_resident_on(vm))
        raise OperationError("no power")

    def update(version: str) -> None:
        RollingUpdate(target, version, fail, BackgroundProgress(), in_place=False).run()

    home = machines_in_update_order(xenapi.host.get_all_records(), xenapi.pool.get_masters())[
        0
    ].host
    vm = make_vm("moved for an update")
    xenapi.VM.start_on(vm, home, False, False)

    with pytest.raises(OperationError, match="no power"):
        update("99.0")
    assert asked == [home]
    assert places == [other for other in places if other != home]
    assert xenapi.VM.get_resident_on(vm) == home
    hosts = xenapi.host.get_all_records().values()
    assert all(
        host["enabled"] and EVACUATED_FOR_UPDATE.key not in host["other_config"] for host in hosts
    )

    # An interrupted update leaves this step to the next update, even if that is a rollback.
    xenapi.host.disable(home, True)
    xenapi.host.add_to_other_config(home, EVACUATED_FOR_UPDATE.key, "")
    update(PRODUCT["vmpool"])
    assert asked == [home]
    assert xenapi.host.get_enabled(home)


@pytest.mark.parametrize(("share", "size"), [(0.1, 2), (0.6, 1)])
def test_a_parallel_update_takes_only_as_many_hosts_as_can_be_evacuated(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, share: float, size: int
) -> None:
    machines = machines_in_update_order(xenapi.host.get_all_records(), xenapi.pool.get_masters())
    homes = {make_vm(f"on {x.name}"): x.host for x in machines[:2]}
    for vm, host in homes.items():
        memory = str(int(share * int(xenapi.host.compute_free_memory(host))) >> 20 << 20)
        xenapi.VM.set_memory_limits(vm, *[memory] * 4)
        xenapi.VM.start_on(vm, host, False, False)

    def fail(batch: Sequence[Updated]) -> None:
        hosts = [machine.host for machine in batch]
        assert hosts == [*homes.values()][:size]
        assert {ref for ref in xenapi.host.get_all() if not xenapi.host.get_enabled(ref)} == {
            *hosts
        }
        assert not any(xenapi.VM.get_resident_on(vm) in hosts for vm in homes)
        raise OperationError("no power")

    progress = BackgroundProgress()
    with pytest.raises(OperationError, match="no power"):
        RollingUpdate(target_of(pool), "99.0", fail, progress, in_place=False, parallel=3).run()
    assert {vm: xenapi.VM.get_resident_on(vm) for vm in homes} == homes
    for host in xenapi.host.get_all_records().values():
        assert host["enabled"]
        assert EVACUATED_FOR_UPDATE.key not in host["other_config"]


@pytest.mark.nightly  # Its client must read within a minute.
def test_an_update_waits_for_a_clients_download_from_the_host(
    pool: RunningPool, xenapi: Any
) -> None:
    disk, seen = new_disk(xenapi, UNREAD_BYTES), list[str]()
    assert put(pool, os.urandom(UNREAD_BYTES), vdi=disk)[0] == 200
    home, *others = machines_in_update_order(xenapi.host.get_all_records(), {})
    for other in others:  # Else one of them could serve it.
        xenapi.host.disable(other.host)
    task = xenapi.task.create("a slow export", "")
    query = urlencode({"vdi": disk, "task_id": task, "session_id": pool.log_in()})

    class Told(BackgroundProgress):
        def notify(self, text: str, kind: Notice = Notice.INFO) -> None:
            if kind is not Notice.INFO:
                return
            seen.append(text)
            assert len(exported.read()) == UNREAD_BYTES

    def install(batch: Sequence[Updated]) -> None:
        (machine,) = batch
        seen.append(f"{machine.name}: {xenapi.task.get_status(task)}")
        raise OperationError("no power")

    with urllib.request.urlopen(f"{pool.server}/export_raw_vdi?{query}") as exported:
        for other in others:
            xenapi.host.enable(other.host)
        with pytest.raises(OperationError, match="no power"):
            RollingUpdate(target_of(pool), "99.0", install, Told(), in_place=True).run()
    (told, then) = seen
    assert told.startswith(f"{home.name} is updated after a slow export")
    assert then == f"{home.name}: success"
    xenapi.VDI.destroy(disk)


def test_hosts_keep_their_guests_for_longer_while_an_update_restarts_their_agents(
    pool: RunningPool, xenapi: Any
) -> None:
    seen: list[str] = []

    def look(_: Sequence[Updated]) -> None:
        seen.extend(master["extra_s"] for master in xenapi.pool.get_masters().values())
        raise OperationError("seen")

    with pytest.raises(OperationError, match="seen"):
        RollingUpdate(target_of(pool), "99.0", look, BackgroundProgress(), in_place=True).run()
    assert seen == [f"{PLANNED_RESTART_S:g}"]
    (record,) = xenapi.pool.get_all_records().values()
    assert RESTARTS_UNTIL.key not in record["other_config"]


def test_only_packages_that_update_all_machines_are_kept_and_their_digests_are_in_the_log(
    pool: RunningPool, xenapi: Any, key: SigningKey, tmp_path: Path
) -> None:
    here, systems = PRODUCT["vmpool"], ("debian12_amd64", "debian13_amd64")
    packages = [small_package(tmp_path, here, system, key) for system in systems]
    digests = [hashlib.sha256(package.read_bytes()).hexdigest() for package in packages]
    told = " ".join(f"{system}={digest}" for system, digest in zip(systems, digests, strict=True))
    wanted = {"version": here, "packages": told, "in_place": "true"}
    assert refused(pool, *packages, in_place="true") == ""

    older, newer, next_one = (
        small_package(tmp_path, version, key=key) for version in ("0.0.1", "99.0", "99.1")
    )
    unsigned = small_package(tmp_path, "99.2")
    other, cut = tmp_path / "other.deb", tmp_path / "cut.deb"
    other.write_bytes(os.urandom(3_000_000))
    cut.write_bytes(newer.read_bytes()[:-100])
    for not_taken in (other, cut, unsigned):
        why = f"{not_taken.name} is not a complete, signed package"
        assert why in refused(pool, newer, not_taken)
    with new_key() as stranger:
        stranger.sign(unsigned)
        assert "a key that this machine does not trust" in refused(pool, unsigned)
    assert "different versions (99.0 and 99.1)" in refused(pool, newer, next_one)
    assert "cannot downgrade to 0.0.1" in refused(pool, older)
    assert "the machine does not install packages itself" in refused(pool, newer)

    (record,) = xenapi.pool.get_all()
    assert xenapi.pool.get_software_update(record) == wanted
    folder = pool.data / "master" / MASTER_DATA / PACKAGES
    assert {file.name: file.read_bytes() for file in folder.iterdir()} == {
        digest: package.read_bytes() for digest, package in zip(digests, packages, strict=True)
    }
    xenapi.pool.set_software_update(record, {})


def refused(pool: RunningPool, *packages: Path, **settings: str) -> str:
    """Give the packages to the pool, and return why it does not take them."""
    content = [package.read_bytes() for package in packages]
    names = "/".join(package.name for package in packages)
    sizes = "/".join(str(len(each)) for each in content)
    status, why = ask(
        pool, "PUT", "/update", b"".join(content), name=names, bytes=sizes, **settings
    )
    assert (status == 200) == (why == b"")
    return why.decode()


def test_a_machine_that_cannot_install_the_package_stops_the_update_which_says_why(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    hosts = {host["address"]: ref for ref, host in xenapi.host.get_all_records().items()}
    store = plan_of(tmp_path, list(hosts))
    (record,) = xenapi.pool.get_all()
    wanted = {"version": "99.0", "packages": f"debian12_amd64={'ab' * 32}"}
    xenapi.pool.set_software_update(record, wanted)
    home = machines_in_update_order(xenapi.host.get_all_records(), xenapi.pool.get_masters())[0]
    vm = make_vm("waits elsewhere")
    xenapi.VM.start_on(vm, home.host, False, False)

    def carry_on() -> None:
        with open_client(target_of(pool)) as client:
            (work,) = (each for each in list_jobs(client) if isinstance(each, UpdateJob))
        run_and_report(target_of(pool), work, lambda target, work: run_update(target, work, store))

    def fail() -> None:
        """Answer like the machine whose turn it is."""
        (order,) = until(
            lambda: store.read().installation.machines, what="a machine is ordered to install"
        )
        assert xenapi.VM.get_resident_on(vm) != home.host
        assert store.read().member(order) == store.read().member(f"m{home.address.split('.')[-1]}")
        failed = replace(store.read().installation, errors={order: "no space"})
        store.change(lambda plan: with_installation_failure(plan, failed, order))

    with ThreadPoolExecutor() as machine:
        answered = machine.submit(fail)
        carry_on()
        answered.result()
    held = xenapi.pool.get_software_update(record)
    assert held["error"] == f"{home.name}: no space"
    assert not store.read().installation.machines
    assert xenapi.VM.get_resident_on(vm) == home.host
    xenapi.pool.set_software_update(record, {**wanted, "version": PRODUCT["vmpool"]})

    carry_on()  # all have that
    assert xenapi.pool.get_software_update(record) == {}
