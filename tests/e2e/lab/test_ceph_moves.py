"""Each kind of move works from, to and between SRs in a real Ceph (I56)."""

import shutil
import subprocess
from collections.abc import Iterator

import pytest

from deploy.lab.ceph import POOL, USER, Ceph
from deploy.lab.network import LabNetwork
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.lab.nomads import Nomad, Place, Site
from tests.support.lab.ceph import device_config, needs_ceph, running_ceph
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = [
    needs_ceph,
    *NEEDS_REAL_GUESTS,
    pytest.mark.nightly,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(shutil.which("swtpm_setup") is None, reason="there is no swtpm"),
]


@pytest.fixture(scope="module")
def ceph(local_stage: LabPool) -> Iterator[Ceph]:
    with running_ceph(LabNetwork(local_stage.pool.name).gateway) as cluster:
        caps = ("mon", "profile rbd", "osd", "profile rbd")
        cluster.run_tool("auth", "caps", f"client.{USER}", *caps)
        yield cluster


@pytest.fixture(scope="module")
def directories(local_stage: LabPool) -> list[Place]:
    """Each host's local directory SR, which also has the memory images of VMs in Ceph."""
    hosts = sorted(local_stage.hosts.items())
    return [Place(ref, local_stage.create_local_sr(name)) for name, ref in hosts]


def create_sr(stage: LabPool, ceph: Ceph, pool: str, hosts: list[str]) -> str:
    """Create an SR in a pool of the cluster, to which only these hosts have access."""
    api, config = stage.api, device_config(ceph) | {"pool": pool}
    ceph.run_tool("osd", "pool", "create", pool, "8")
    sr: str = api.SR.create(hosts[0], config, "0", pool, "", "rbd", "user", True, {})
    pbds = api.SR.get_PBDs(sr)
    until(lambda: all(map(api.PBD.get_currently_attached, pbds)), what="every host has the SR")
    for pbd in pbds:
        if api.PBD.get_host(pbd) not in hosts:
            api.PBD.unplug(pbd)
            api.PBD.destroy(pbd)
    return sr


def wait_until_empty(ceph: Ceph, *pools: str) -> None:
    """Wait until each pool has only the image that marks it as an SR."""
    commands = [("rbd", "--conf", str(ceph.conf), "--pool", x, "ls") for x in pools]
    until(
        lambda: all(len(subprocess.check_output(x).split()) == 1 for x in commands),
        what="all disks and TPM states are deleted",
    )


def test_each_move_between_local_directories_and_a_shared_ceph(
    local_stage: LabPool, ceph: Ceph, directories: list[Place]
) -> None:
    first, second = directories
    shared = create_sr(local_stage, ceph, POOL, [first.host, second.host])
    Nomad.create(Site.of_lab(local_stage), first).make_each_move(second, shared)
    wait_until_empty(ceph, POOL)


def test_a_vm_in_each_state_moves_between_hosts_that_each_have_their_own_ceph(
    local_stage: LabPool, ceph: Ceph, directories: list[Place]
) -> None:
    pools = dict(zip(("first", "second"), (x.host for x in directories), strict=True))
    first, second = (Place(x, create_sr(local_stage, ceph, name, [x])) for name, x in pools.items())
    api, nomad = local_stage.api, Nomad.create(Site.of_lab(local_stage), first)
    nomad.start_and_take_snapshots()
    nomad.move_to(second)
    api.VM.suspend(nomad.vm)
    nomad.move_to(first)
    nomad.resume()
    api.VM.hard_shutdown(nomad.vm)
    nomad.move_to(second)
    nomad.revert_to_each_snapshot()
    nomad.become_template()
    nomad.move_to(first)
    nomad.copy_to(second.sr)
    wait_until_empty(ceph, *pools)
