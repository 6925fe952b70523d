"""A machine's plan, keys and configuration survive a power cut, from their installation on."""

import os
import subprocess
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from tests.integration.power.cuts import (
    State,
    assert_durable,
    assert_files_durable,
    capture_metadata,
    files_in,
)
from tests.support.linux.power import PluggedDisk
from vmpool.cli.up.pool import _ensure_secret
from vmpool.machine.config.machine_files import (
    CA_FILE,
    ETC,
    LIBVIRT_CA_FILE,
    NATS,
    NEW_PLAN,
    Identity,
    machine_files,
    write_private,
)
from vmpool.machine.config.plan import Machine, Plan, admit, new_plan
from vmpool.machine.config.service_keys import Service, issue_keys, new_keys
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.system.addresses import AddressTracker
from vmpool.machine.system.install import SCRIPT, archive_previous_state, replace_files
from vmpool.machine.system.key_files import KeyFiles
from vmpool.machine.system.storage import write_marker

# Runs install.sh on the disk's /etc, in a mount namespace without systemd. Before each `sync`, `mv`
# and `chown`, the script reports a step and waits for the test.
ISOLATED_INSTALLATION: Final = """
    mount --bind "$1/etc" /etc
    mount -t tmpfs none /run
    mount -t tmpfs none /var/lib
    exec 3>&1 4<&0 >&2
    step() { echo >&3; read -r <&4; }
    sync() { step; command sync "$@"; }
    mv() { step; command mv "$@"; }
    chown() { step; command chown "$@"; }
    export -f step sync mv chown
    exec bash "$2" "$3"
"""


def write_first_master(root: Path) -> tuple[Plan, Machine]:
    """Write the files of a pool's first machine below `root`, as `vmpool pool init` does."""
    identity = Identity.new()
    machine = Machine(
        name="n1",
        address="10.0.0.1",
        host_key=identity.host.public,
        master_key=identity.master.public,
    )
    plan, keys = issue_keys(admit(new_plan("lab", 1), machine), machine, new_keys(identity.tls))
    for path, content in machine_files(plan, machine, identity, keys).items():
        write_private(root / path, content)
    return plan, machine


def test_a_changed_plan_and_a_join_token_survive(disk: PluggedDisk, tmp_path: Path) -> None:
    write_first_master(tmp_path)
    write_private(disk.mount_point / NEW_PLAN, (tmp_path / NEW_PLAN).read_bytes())
    store = PlanStore(disk.mount_point)

    change = partial(store.change, lambda plan: replace(plan, password="changed"))
    assert_durable(disk, change, lambda: {"password": store.read().password})
    assert_files_durable(disk, store.new_token)


@pytest.mark.nightly
def test_renewed_keys_replace_the_old_ones_together(disk: PluggedDisk) -> None:
    plan, machine = write_first_master(disk.mount_point)
    _, keys = issue_keys(plan, machine, new_keys(Identity.new().tls))
    files = KeyFiles(disk.mount_point)
    os.chown(disk.mount_point / ETC, 0, 1)
    renewed = {service: keys[service] for service in (Service.AGENT, Service.NATS)}

    def read() -> State:
        return {"keys": (files.recover(), files_in(disk.mount_point, "*.pem"))}

    assert_durable(disk, partial(files.replace, renewed), read)


def test_replaced_configuration_stays_readable_for_the_services(disk: PluggedDisk) -> None:
    root = disk.mount_point
    write_private(root / NATS, b"old")
    for path, mode in ((ETC, 0o750), (NATS, 0o640)):
        os.chown(root / path, 0, 1)
        (root / path).chmod(mode)

    assert_files_durable(disk, partial(replace_files, {NATS: b"new", CA_FILE: b"new"}, root))


@pytest.mark.nightly
def test_small_files_of_a_machine_survive(disk: PluggedDisk) -> None:
    root = disk.mount_point
    write_private(root / "var/lib/vmpool/agent/host_uuid", b"of an earlier pool")

    assert_files_durable(disk, partial(_ensure_secret, root / "password"))
    assert_files_durable(disk, lambda: AddressTracker(root)._record("10.0.0.2"))
    assert_files_durable(
        disk, partial(write_marker, str(root), "pool", allow_local=True), ".vmpool*"
    )
    assert_files_durable(disk, partial(archive_previous_state, root))


@pytest.mark.nightly
def test_an_installation_is_complete_once_it_has_a_plan(disk: PluggedDisk, tmp_path: Path) -> None:
    root, source = disk.mount_point, tmp_path / "source"
    write_first_master(source)
    (source / ETC / "agent.toml").unlink()  # A host would need libvirt.
    users = {"root": 0, "vmpool": 900, "vmpool-restore": 901}
    write_private(root / LIBVIRT_CA_FILE, b"the administrator's own")
    (root / "etc/passwd").write_text("".join(f"{x}:x:{n}:{n}::/:\n" for x, n in users.items()))
    (root / "etc/group").write_text("".join(f"{x}:x:{n}:\n" for x, n in users.items()))
    disk.flush()
    expected = {x.relative_to(source): x.read_bytes() for x in source.rglob("*") if x.is_file()}

    cuts = []
    paths = map(str, (root, SCRIPT, source))
    argv = ["unshare", "--mount", "bash", "-ec", ISOLATED_INSTALLATION, "-", *paths]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as script:
        assert script.stdin
        assert script.stdout
        for _ in script.stdout:
            cuts.append(capture_metadata(disk))
            script.stdin.write(b"\n")
    assert script.returncode == 0
    completed, installed = disk.capture(), files_in(root)

    disk.restart(completed)
    assert files_in(root) == installed, "a completed installation was lost"
    assert (root / NEW_PLAN).exists()
    for image in cuts:
        disk.restart(image)
        found = {x: (root / x).read_bytes() for x in expected if (root / x).exists()}
        own = [x.read_bytes() for x in root.glob("etc/pki/**/cacert.pem")]
        assert b"the administrator's own" in own
        assert {x for x in found if found[x] != expected[x]} <= {LIBVIRT_CA_FILE}
        assert found == expected or NEW_PLAN not in found
