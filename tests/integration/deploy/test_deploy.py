"""The generated configuration works for nats-server, masters, agents and TLS clients."""

import json
import ssl
import stat
import subprocess
from pathlib import Path

import pytest

import host_agent.config
import pool_master.config
from pool_master.shell.process.nats_server import find_binary
from shared.messaging.nkeys import Nkey
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from tests.support.plans import write_files
from tests.support.tls import greet
from vmpool.machine.config.plan import DeployError

THREE = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}

HOST_FILES = {
    *("agent.toml", "cacert.pem", "cacrl.pem", "certificate.pem", "key.pem", "plan.new.json"),
    *("libvirt-crl.pem", "machine-certificate.pem", "machine-key.pem", "revoked-serials"),
    *("host.seed", "master.seed"),  # The latter is of no use until the machine is a master.
}


def files_of(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def test_three_machines_get_a_log_with_three_replicas_and_a_master_each(tmp_path: Path) -> None:
    write_files(tmp_path, THREE, "lab")
    for name, address in THREE.items():
        etc = tmp_path / name / "etc" / "vmpool"
        master = pool_master.config.load_config(etc / "master.toml", environment={})
        agent = host_agent.config.load_config(etc / "agent.toml", environment={})
        assert (master.pool, master.name, master.nats_replicas) == ("lab", name, 3)
        urls = tuple(f"tls://{x}:4222" for x in THREE.values())
        assert agent.nats_urls == master.nats_urls == urls
        assert (agent.pool, agent.address) == ("lab", address)
    units = {path.stem for path in (tmp_path / "n3/etc/systemd/system").iterdir()}
    assert units == {"vmpool-nats", "vmpool-master", "vmpool-agent", "vmpool-machine"}


def test_a_machine_that_joins_later_changes_no_secret(tmp_path: Path) -> None:
    write_files(tmp_path, THREE, "lab")
    agent = (tmp_path / "n1/etc/vmpool/agent.toml").read_text()
    password = write_files(tmp_path, {}).password
    plan = write_files(tmp_path, {"n4": "10.0.0.4"})
    assert (tmp_path / "n1/etc/vmpool/agent.toml").read_text() == agent
    assert plan.password == password
    key = Nkey.from_seed((tmp_path / "n4/etc/vmpool/host.seed").read_text()).public
    assert key in (tmp_path / "n1/etc/vmpool/nats.conf").read_text()
    assert files_of(tmp_path / "n4/etc/vmpool") == HOST_FILES


def test_machines_can_exchange_their_addresses(tmp_path: Path) -> None:
    write_files(tmp_path, THREE, "lab")
    plan = write_files(tmp_path, {"n1": THREE["n2"], "n2": THREE["n1"]})
    assert [each.address for each in plan.machines[:2]] == [THREE["n2"], THREE["n1"]]


def test_machines_that_share_a_directory_get_one_storage_later_ones_too(tmp_path: Path) -> None:
    write_files(tmp_path, THREE, shared_directory="/srv/vms")
    write_files(tmp_path, {"n4": "10.0.0.4"})
    for name in ("n1", "n4"):
        path = tmp_path / name / "etc/vmpool/agent.toml"
        agent = host_agent.config.load_config(path, environment={})
        assert (agent.storage_directory, agent.storage_shared) == ("/srv/vms/storage", True)
    with pytest.raises(DeployError, match="absolute path"):
        write_files(tmp_path, THREE, shared_directory="srv")


def test_leases_outlast_the_election_after_the_loss_of_a_whole_machine(tmp_path: Path) -> None:
    write_files(tmp_path, THREE)
    etc = tmp_path / "n1/etc/vmpool"
    times = pool_master.config.load_config(etc / "master.toml", environment={}).lease_times
    longest_election_s = 16.0
    assert times.authority_s > longest_election_s
    assert times.lease_s + times.grace_s(TIMEOUT_S_MIN) - times.heartbeat_s > longest_election_s
    assert times.dead_after_s() == 6.0


def test_a_pool_that_began_with_one_machine_keeps_its_single_log(tmp_path: Path) -> None:
    write_files(tmp_path, {"n1": "10.0.0.1"})
    write_files(tmp_path, THREE)
    assert "cluster" not in (tmp_path / "n1/etc/vmpool/nats.conf").read_text()
    assert files_of(tmp_path / "n2/etc/vmpool") == HOST_FILES


def test_only_the_owner_can_read_what_is_secret(tmp_path: Path) -> None:
    write_files(tmp_path / "lab", THREE)
    assert {
        path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)
        for path in (tmp_path / "lab").rglob("*")
        if path.is_file()
    } == {0}


@pytest.mark.parametrize(
    ("machines", "pool"),
    [
        ({"n1": ""}, ""),
        ({"": "10.0.0.1"}, ""),
        ({"a/b": "10.0.0.1"}, ""),
        ({"n1": "a b"}, ""),
        (THREE, "no pool"),
    ],
)
def test_invalid_machines_and_names_are_refused_before_anything_is_written(
    tmp_path: Path, machines: dict[str, str], pool: str
) -> None:
    with pytest.raises(DeployError):
        write_files(tmp_path / "lab", machines, pool)
    assert not (tmp_path / "lab").exists()


def test_a_directory_of_another_pool_is_left_alone(tmp_path: Path) -> None:
    write_files(tmp_path, THREE, "lab")
    with pytest.raises(DeployError, match="choose another directory"):
        write_files(tmp_path, THREE, "other")


def test_a_machines_certificate_verifies_against_the_pools_ca(tmp_path: Path) -> None:
    """Both sides of a connection show one, as libvirt and the agent do in a migration."""
    write_files(tmp_path, THREE)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    server.verify_mode = ssl.CERT_REQUIRED
    for context, name in ((server, "n1"), (client, "n2")):
        pki = tmp_path / name / "etc/pki"
        context.load_verify_locations(pki / "CA/cacert.pem")
    etc = tmp_path / "n1/etc/vmpool"
    server.load_cert_chain(etc / "certificate.pem", etc / "key.pem")
    pki = tmp_path / "n2/etc/pki/libvirt"
    client.load_cert_chain(pki / "clientcert.pem", pki / "private/clientkey.pem")
    for name in ("n1", "10.0.0.1"):
        assert greet(server, client, name)
    with pytest.raises(ssl.SSLCertVerificationError):
        greet(server, client, "n2")


@pytest.mark.nats
def test_nats_server_accepts_its_generated_configuration(tmp_path: Path) -> None:
    write_files(tmp_path, THREE)
    config = tmp_path / "n1/etc/vmpool/nats.conf"
    config.write_text(config.read_text().replace('"/etc', f'"{tmp_path}/n1/etc'))
    argv = [str(find_binary()), "-t", "--config", str(config)]
    checked = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)
    assert checked.returncode == 0, checked.stderr
    access = tmp_path / "n1/etc/vmpool/vmpool.json"
    assert json.loads(access.read_text())["server"].count("https://") == 3
