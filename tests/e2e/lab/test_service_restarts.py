"""Guests are connected and filtered as before within a minute of each restart of a service."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.shell.drift.watch import ROUND_INTERVAL_S, ROUNDS_TO_REPORT
from tests.e2e.lab.installed_pools import INSTALL
from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.support.installer import installer_iso
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = BOOTED
REPAIR_S_MAX: Final = 60.0
NETWORKS: Final = {"shop": "br0", "inner": "private", "behind-nat": "virbr0"}
# The container's /proc/sys and /sys are read-only. libvirt configures a bridge through both.
START_NAT_NETWORK: Final = """
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
mount -o remount,rw /sys
virsh net-start default
"""
STATE: Final = """
for x in /sys/class/net/vnet*; do echo $x $(readlink $x/master) $(cat $x/brport/state $x/mtu); done
ebtables -t nat -L | awk '/^Bridge chain/ { chain = $3 } /^-/ { print chain, $0 }' | sort
iptables-save | grep ^-A | sort
nft --stateless list table ip libvirt_network | sort
nft --stateless list table inet vmpool
nft list chain bridge vmpool_guests from_guests | grep -o 'vnet[0-9*]*' | sort
cat /proc/$(cat /run/libvirt/network/default.pid)/comm /proc/sys/net/ipv4/ip_forward
cat /run/libvirt/qemu/vmpool*.pid
"""
ACTIONS: Final = (
    "restart networking",
    "restart nftables",
    "reload nftables",
    "restart systemd-sysctl",
    "reload libvirtd",
    "restart libvirtd",
    "reload virtlogd",
    "restart virtlogd",
    "restart virtlockd",
    "restart systemd-networkd",
    "restart systemd-journald",
    "daemon-reload",
    "daemon-reexec",
    "restart vmpool-nats vmpool-master vmpool-machine vmpool-agent",
)


class Server(BootedMachine):
    """A machine whose network ifupdown configures, as after Debian's installer."""

    def use_ifupdown(self) -> None:
        self.install_packages("ifupdown", "dnsmasq-base")
        self.sh("true >/etc/resolv.conf")
        (self.directory / "etc/network/interfaces").write_text(
            f"auto lo\niface lo inet loopback\nauto eth0\niface eth0 inet static\n"
            f"    address {self.address}/24\n    gateway {self.network.gateway}\n"
        )
        self.command("sh", "-ec", "ip address flush eth0; systemctl restart networking libvirtd")

    def sh(self, script: str) -> str:
        return self.command("sh", "-c", f"({script}) 2>&1; true")

    def call(self, *words: Any) -> Any:
        with client_of([self]) as client:
            return client.call(*words)

    def alerts(self, name: str) -> list[dict[str, Any]]:
        with suppress(ClientError):
            return [x for x in self.call("message.get_all_records").values() if x["name"] == name]
        return []


@pytest.fixture(scope="module")
def server(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with clean_machines(tmp_path_factory.mktemp("services"), "services", 1, Server) as (made,):
        made.boot()
        made.install(package)
        if made.release != "bookworm":  # Since Debian 13, libvirt only recommends virtlockd.
            made.install_packages("libvirt-daemon-lock")
        made.use_ifupdown()
        made.command("sh", "-ec", START_NAT_NETWORK)
        made.vmpool("pool", "init", "--shared", "/srv/vms", "--allow-local-disk", "--bridge")
        until(lambda: live([made]) == 1, what="the pool works", timeout_s=START_S_MAX)
        until((made.shared / "vms/iso").exists, what="the ISO library exists")
        until(
            lambda: "'br0'" in str(made.call("network.get_all_records")), what="the pool knows br0"
        )
        until(lambda: "iso" in made.vmpool("sr", "list"), what="the pool has its SRs")
        (made.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())
        made.vmpool("network", "create", "private")
        for name, network in NETWORKS.items():
            made.vmpool(*INSTALL, "--name", name, "--network", network)
        (vif,) = made.call("VM.get_VIFs", *made.call("VM.get_by_name_label", "shop"))
        made.call("VIF.set_ipv4_allowed", vif, ["192.0.2.9"])
        made.call("VIF.set_locking_mode", vif, "locked")
        # `bridge_ports` has the same effect, and hardening guides recommend the sysctl.
        made.sh("echo '    post-down ip link delete br0' >>/etc/network/interfaces")
        made.sh("echo net.ipv4.ip_forward=0 >/etc/sysctl.d/90-hardening.conf")
        yield made


@pytest.fixture(scope="module")
def healthy(server: Server) -> str:
    until(lambda: server.sh(STATE).count(" 3 1500") == len(NETWORKS), what="all ports forward")
    state = server.sh(STATE)
    assert all(x in state.lower() for x in ("192.0.2.9", "masquerade", "dnsmasq")), state
    assert not server.alerts("HOST_PROTECTION_LAPSED")
    return state


def assert_recovers(server: Server, healthy: str) -> None:
    deadline = time.monotonic() + REPAIR_S_MAX
    while (state := server.sh(STATE)) != healthy and time.monotonic() < deadline:
        time.sleep(1)
    assert state == healthy, server.sh("journalctl -u vmpool-agent -u libvirtd -n 40")


@pytest.mark.parametrize("action", ACTIONS)
def test_guests_recover_from_a_service_restart(server: Server, healthy: str, action: str) -> None:
    server.command("systemctl", *action.split())
    # Fixed delay: some services act after systemctl has returned.
    time.sleep(ROUND_INTERVAL_S)
    assert_recovers(server, healthy)
    if "nftables" in action:
        until(
            lambda: "shop" in str(server.alerts("HOST_PROTECTION_LAPSED")),
            what="an alert names the guest",
        )
    assert not server.alerts("HOST_DRIFT_UNREPAIRED") + server.alerts("INTERNAL_ERROR")


@pytest.mark.usefixtures("healthy")
def test_the_alert_about_an_unrepaired_fault_outlasts_restarts(server: Server) -> None:
    def alerts() -> list[dict[str, Any]]:
        return server.alerts("HOST_DRIFT_UNREPAIRED")

    server.sh("ip link delete $(ls /sys/class/net/br0/brif | grep vnet)")
    doctor = " ".join(server.sh("vmpool doctor").split())
    assert "affects shop" in doctor
    assert "reach the network" not in doctor
    (raised,) = until(alerts, what="the fault is reported", timeout_s=REPAIR_S_MAX)
    assert "Affected VMs: shop." in raised["body"]
    server.command("systemctl", "restart", "vmpool-agent", "vmpool-master")
    until(alerts, what="the pool has a leader", timeout_s=START_S_MAX)
    # Fixed delay: a second alert would be raised in this time.
    time.sleep((ROUNDS_TO_REPORT + 2) * ROUND_INTERVAL_S)
    assert alerts() == [raised]
    server.vmpool("vm", "stop", "shop", "--force")
    until(lambda: alerts()[0]["status"] == "resolved", what="the alert is resolved")
