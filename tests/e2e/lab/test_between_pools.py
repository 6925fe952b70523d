"""Two installed pools with separate CAs exchange VMs, and permit no other access."""

from pathlib import Path

from tests.e2e.lab.pools import START_S_MAX, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.pool import until

pytestmark = BOOTED
# Copies a pool's login details to a directory that the other pool can read.
ACCESS = "mkdir /srv/$0 && cp /etc/vmpool/vmpool.json /etc/vmpool/password /etc/vmpool/cacert.pem /srv/$0"


# Counts the CA certificates that QEMU and libvirt trust on a machine.
ACCEPTED = "grep -c BEGIN /etc/pki/qemu/ca-cert.pem /etc/pki/CA/cacert.pem | cut -d: -f2 | sort -u"


def test_a_vm_moves_between_independent_pools(package: Path, tmp_path: Path) -> None:
    with clean_machines(tmp_path, "trust", 2, BootedMachine) as machines:
        for machine in machines:
            machine.boot()
            machine.install(package)
            machine.vmpool("pool", "init", "--masters", "1")
            until(lambda: live([machine]) == 1, what="the host is live", timeout_s=START_S_MAX)  # noqa: B023
            machine.command("sh", "-ec", ACCESS, machine.name)
        here, there = machines
        here.vmpool("vm", "create", "web", "--memory", "64MiB", "--disk", "16MiB")
        here.vmpool("vm", "start", "web")
        away = ("vm", "migrate", "web", "--pool", f"/srv/{there.name}", "--to", there.name)
        here.vmpool(*away)
        assert "Running" in there.vmpool("vm", "list")
        assert "web" not in here.vmpool("vm", "list")

        there.vmpool("vm", "stop", "web", "--force")
        there.vmpool("vm", "migrate", "web", "--pool", f"/srv/{here.name}", "--to", here.name)
        assert "Halted" in here.vmpool("vm", "list")
        here.vmpool("vm", "start", "web")
        for machine in machines:
            until(
                lambda: machine.command("sh", "-ec", ACCEPTED).split() == ["1"],  # noqa: B023
                what="no other pool is accepted any more",
                timeout_s=START_S_MAX,
            )
