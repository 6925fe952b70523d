"""`vmpool doctor`: reports the accelerator and the kernel watchdog that the running agent uses."""

from collections.abc import Iterator
from pathlib import Path

from host_agent.config import AgentConfig
from host_agent.shell.hypervisors import QEMU
from host_agent.shell.reports.host_facts import read_facts
from shared.hardware.host_facts import KernelWatchdog, Virtualization
from vmpool.machine.doctor.findings import Finding


def check_host_facts(config: AgentConfig) -> Iterator[Finding]:
    """Report what the agent has published. Nothing is reported if the hypervisor is not QEMU."""
    if not config.hypervisor_uri.startswith(QEMU):
        return
    if (facts := read_facts(Path(config.data_dir))) is None:
        yield Finding(
            "error",
            "the accelerator and the kernel watchdog are unknown: the agent has not reported them",
            "check that the agent runs, reaches libvirt and has free disk space: "
            "`journalctl -u vmpool-agent`",
        )
        return
    yield assess_accelerator(facts.virtualization)
    yield assess_kernel_watchdog(facts.kernel_watchdog)


def assess_accelerator(virtualization: Virtualization) -> Finding:
    """Return a fault if the guests are emulated, or if KVM is not known to work."""
    remedy = virtualization.remedy
    return Finding("error" if remedy else "ok", virtualization.summary, remedy)


def assess_kernel_watchdog(watchdog: KernelWatchdog) -> Finding:
    """Return a fault if the host should have a kernel watchdog, but has none."""
    remedy = watchdog.remedy
    return Finding("error" if remedy else "ok", f"kernel watchdog: {watchdog.summary}", remedy)
