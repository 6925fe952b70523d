"""An agent's identity, journal, settings and TPM state survive a power cut."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from host_agent import __main__ as agent
from host_agent.config import AgentConfig
from host_agent.core.control.journal_state import ValueStored
from host_agent.shell import machine, machine_requests
from host_agent.shell.libvirt.local_vtpms import LocalVtpms
from host_agent.shell.networks import interfaces
from host_agent.shell.ports.journal import open_journal, set_journal_aside
from host_agent.shell.qemu.vtpm_store import VtpmStore
from host_agent.shell.storage.shares import NfsMounts
from shared.protocol.requests.diagnostics import ForwardLog
from shared.protocol.storage import StorageConfig
from tests.contract.storage.srs import FILES, an_sr
from tests.integration.power.cuts import (
    State,
    assert_durable,
    assert_files_durable,
    capture_metadata,
)
from tests.support.facts import VM_UUID
from tests.support.linux.power import PluggedDisk


def test_the_hosts_uuid_survives(disk: PluggedDisk) -> None:
    config = AgentConfig(
        pool="lab", nats_urls=("nats://n",), data_dir=str(disk.mount_point), address="10.0.0.1"
    )
    assert_files_durable(disk, partial(agent.with_identity, config))


async def test_the_journal_retains_the_epoch_and_what_was_synced(disk: PluggedDisk) -> None:
    path = disk.mount_point / "journal.sqlite"
    reopen = partial(open_journal, path, commands_max=5, changes_max=20)
    journal = await reopen()
    identity, cuts = journal.state.journal, [(disk.capture(), 0)]
    try:
        for number in range(1, 31):  # The journal is compacted meanwhile.
            await journal.write(ValueStored(name="promise", value=str(number)))
            if number % 12 == 0:
                await journal.sync()
                cuts.append((disk.capture(), number))
        cuts.append((capture_metadata(disk), 24))
    finally:
        await journal.close()

    for image, synced in cuts:
        disk.restart(image)
        journal = await reopen()
        await journal.close()
        assert (journal.state.journal, journal.state.epoch) == (identity, 2)
        assert int(journal.state.lease_values.get("promise", "0")) >= synced


@pytest.mark.nightly
def test_an_outdated_journal_stays_aside(disk: PluggedDisk) -> None:
    path = disk.mount_point / "journal.sqlite"
    path.write_bytes(b"outdated")
    assert_files_durable(disk, partial(set_journal_aside, path))


@pytest.mark.nightly
def test_the_machines_identity_survives(disk: PluggedDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "IDENTITY_FILE", disk.mount_point / "identity.json")
    assert_files_durable(disk, partial(machine.store_identity, confirmed_s=1))


@pytest.mark.nightly
def test_the_list_of_nfs_shares_survives(disk: PluggedDisk) -> None:
    file = disk.mount_point / "shares.json"
    assert_files_durable(disk, lambda: asyncio.run(NfsMounts(file)._record("sr", "nas:/vms")))


@pytest.mark.nightly
def test_network_configuration_survives(disk: PluggedDisk) -> None:
    files = {disk.mount_point / "network" / name: name for name in ("bridge", "bond")}
    assert_files_durable(disk, partial(interfaces._write_files, files))
    assert_files_durable(disk, partial(interfaces._delete_files, files))


@pytest.mark.nightly
def test_syslog_forwarding_survives(disk: PluggedDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_requests, "RSYSLOG", "true")
    monkeypatch.setattr(machine_requests, "SYSTEMCTL", "true")
    requests = machine_requests.MachineRequests(lambda: None, disk.mount_point / "rules.conf")

    def forward(server: str) -> None:
        assert not asyncio.run(requests.forward_log(ForwardLog(server=server))).error

    assert_files_durable(disk, partial(forward, "logs.example.org"))
    assert_files_durable(disk, partial(forward, ""))


@pytest.mark.parametrize("is_in_sr", [pytest.param(False, marks=pytest.mark.nightly), True])
def test_stored_tpm_state_survives(disk: PluggedDisk, is_in_sr: bool) -> None:
    async def create_sr() -> StorageConfig:
        async with an_sr(FILES, disk.mount_point) as (_, sr):
            return sr

    sr = asyncio.run(create_sr()) if is_in_sr else None
    store = VtpmStore(str(disk.mount_point))

    def read() -> State:
        return {"state": store.latest(VM_UUID, sr)}

    assert_durable(disk, partial(store.write, VM_UUID, 1, b"first", sr), read)
    assert_durable(disk, partial(store.write, VM_UUID, 2, b"second", sr), read)
    assert_durable(disk, partial(store.remove, VM_UUID, sr), read)


@pytest.mark.nightly
def test_tpm_state_survives_the_move_of_its_directory(disk: PluggedDisk) -> None:
    old, new, location = (str(disk.mount_point / name) for name in ("old", "new", "location"))
    VtpmStore(old, location).write(VM_UUID, 1, b"state")

    def read() -> State:
        used = Path(location).read_text()
        assert VtpmStore(used).latest(VM_UUID) == (1, b"state")
        return {"directory": used}

    assert_durable(disk, lambda: VtpmStore(new, location).prepare(), read)


@pytest.mark.nightly
@pytest.mark.parametrize("is_copied", [False, True])
def test_a_guest_starts_again_with_the_tpm_state_that_was_copied(
    disk: PluggedDisk, tmp_path: Path, is_copied: bool
) -> None:
    """The store is on another disk, and swtpm does not flush its file."""
    (tmp_path / "store").mkdir()
    store = VtpmStore(str(tmp_path / "store"))
    store.write(VM_UUID, 1, b"old")
    host = partial(LocalVtpms, disk.mount_point / "swtpm", store, lambda: (0, 0))
    file = disk.mount_point / "swtpm" / VM_UUID / "tpm2/tpm2-00.permall"
    host().prepare_start(VM_UUID, 1)
    file.with_name("TMP").write_bytes(b"new")
    file.with_name("TMP").replace(file)
    if is_copied:
        host().copy(VM_UUID)

    disk.restart(disk.capture() if is_copied else capture_metadata(disk))

    host().prepare_start(VM_UUID, 2, has_state=True)
    assert file.read_bytes() in ([b"new"] if is_copied else [b"old", b"new"])
