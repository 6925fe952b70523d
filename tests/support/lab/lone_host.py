"""A host without a pool: a real libvirtd, paused guests and the agent's drift watch.

A program that uses `lone_host` must be started with `isolated_argv`. The kernel then removes all
its processes, interfaces and rules when it exits.
"""

import asyncio
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from deploy.lab.hosts import default_cache
from host_agent.config import AgentConfig
from host_agent.shell.drift.watch import DriftWatch
from host_agent.shell.incoming_migration.firewall import MigrationPorts
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.libvirt.taps import list_taps
from host_agent.shell.networks.frame_filter import FrameFilter
from shared.protocol.messages import DomainConfig, NicConfig

DATA: Final = Path("/run/agent")
CREATE_BR0: Final = (
    "ip link add br0 up type bridge; ip link set eth0 master br0 up;"
    "ip address add 192.0.2.2/24 dev br0"
)
_SETUP: Final = f"""
mount -t tmpfs tmpfs /run
mkdir -p {DATA} /run/cgroup /run/etc/qemu/networks "$0" /var/cache/libvirt
# Without systemd, libvirt can use only version 1 of the CPU controller.
if mount --bind /sys/fs/cgroup/cpu /run/cgroup 2>/dev/null; then controllers='"cpu"'; fi
umount --recursive /sys/fs/cgroup 2>/dev/null || true
mount -t sysfs sysfs /sys
if [ -n "$controllers" ]; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mount --move --mkdir /run/cgroup /sys/fs/cgroup/cpu
fi
cp -r /etc/libvirt/nwfilter /run/etc
mount --bind /run/etc /etc/libvirt
mount --bind "$0" /var/cache/libvirt
for x in lib log; do mount -t tmpfs tmpfs /var/$x/libvirt; done
cat >/etc/libvirt/qemu.conf <<END
security_driver = "none"
user = "root"
group = "root"
cgroup_controllers = [$controllers]
namespaces = []
stdio_handler = "file"
END
ip link set lo up
ip link add eth0 type veth peer name switch
ip link set switch up
{CREATE_BR0}
libvirtd --daemon
"$@"
exit
"""


def isolated_argv(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a Python module in new namespaces, beside a libvirtd."""
    unshare = ("unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc")
    cache = str(default_cache() / "libvirt")
    return [*unshare, "bash", "-ec", _SETUP, cache, sys.executable, "-m", module, *arguments]


def sh(command: str) -> str:
    """Run a shell command, and return its output. The event loop is blocked meanwhile."""
    return subprocess.check_output(("sh", "-ec", command), text=True)


class LoneHost:
    """The parts of an agent that the drift watch needs."""

    def __init__(self) -> None:
        assert DATA.exists(), "the process is not isolated"
        settings = LibvirtSettings(uri="qemu:///system", accelerator="tcg", has_vnc=False)
        config = AgentConfig(pool="lone", nats_urls=("nats://127.0.0.1",), data_dir=str(DATA))
        self.hypervisor = LibvirtHypervisor(settings)
        self.frame_filter = FrameFilter(config, partial(self.hypervisor.on_libvirt, list_taps))
        self.restart_watch()

    def restart_watch(self) -> None:
        """Replace the watch, as a restart of the agent does."""
        self.watch = DriftWatch(DATA, self.hypervisor, self.frame_filter)
        self.watch.load_migration_firewall = MigrationPorts().apply_rules

    async def start_guest(self, name: str, *nics: NicConfig, **settings: Any) -> str:
        """Start a paused guest, and return its UUID."""
        config = DomainConfig(
            vm_uuid=str(uuid.uuid4()),
            name_label=name,
            incarnation=1,
            memory_static_max=32 << 20,
            memory_target=32 << 20,
            vcpus_max=1,
            vcpus_at_startup=1,
            nics=nics,
            **settings,
        )
        await self.hypervisor.start(config, paused=True)
        return config.vm_uuid


@asynccontextmanager
async def lone_host() -> AsyncIterator[LoneHost]:
    """Yield a host whose frame filter runs. The caller runs the watch."""
    host = LoneHost()
    await host.hypervisor.open()
    await MigrationPorts().apply_rules()
    frames = host.frame_filter
    loops = [asyncio.create_task(x()) for x in (frames.enforce, frames.follow_locks)]
    try:
        yield host
    finally:
        for loop in loops:
            loop.cancel()
        # Control groups would outlast the namespaces.
        for seen in await host.hypervisor.inventory():
            await host.hypervisor.destroy(seen.vm_uuid, seen.incarnation)
        await host.hypervisor.close()
