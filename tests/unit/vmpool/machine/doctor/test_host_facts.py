"""`vmpool doctor` reports what the running agent uses, and never outdated facts."""

from functools import partial
from pathlib import Path

import anyio
import pytest

from host_agent.config import AgentConfig
from host_agent.core.domains.capabilities import read_security_model
from host_agent.shell.reports import host_facts
from shared.hardware.host_facts import (
    AcceleratorReason,
    KernelWatchdog,
    Virtualization,
    WatchdogState,
)
from tests.integration.agent.watchdogs import eventually
from vmpool.machine.doctor.host_facts import (
    assess_accelerator,
    assess_kernel_watchdog,
    check_host_facts,
)


def fail_to_write(*_arguments: object) -> None:
    raise OSError("No space left on device")


async def test_the_doctor_follows_the_agent_and_reports_no_outdated_facts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_facts, "POLL_INTERVAL_S", 0.01)
    config = AgentConfig(pool="p", nats_urls=("nats://n",), data_dir=str(tmp_path))
    watchdog, changes = KernelWatchdog(state=WatchdogState.HARDWARE, driver="iTCO_wdt"), []

    def says(text: str) -> bool:
        return any(text in each.text for each in check_host_facts(config))

    assert says("are unknown")
    publish = partial(
        host_facts.publish_facts,
        tmp_path,
        virtualization=lambda: Virtualization(
            accelerator="tcg", reason=AcceleratorReason.NO_DEVICE
        ),
        kernel_watchdog=lambda: watchdog,
        on_change=lambda: changes.append(watchdog.state),
    )
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(publish)
        await eventually(lambda: says("hardware watchdog iTCO_wdt") and says("no KVM"))
        with monkeypatch.context() as patch:
            patch.setattr(host_facts, "write_atomically", fail_to_write)
            watchdog = KernelWatchdog(state=WatchdogState.SOFTDOG)
            await eventually(lambda: says("are unknown"))
        await eventually(lambda: says("softdog"))
        tasks.cancel_scope.cancel()
    assert changes == [WatchdogState.SOFTDOG]
    monkeypatch.setattr(host_facts, "boot_id", lambda: "the next boot")
    assert says("are unknown")


def test_emulation_and_a_missing_watchdog_are_faults_with_advice() -> None:
    for reason in set(AcceleratorReason) - {AcceleratorReason.UNKNOWN, AcceleratorReason.VERIFIED}:
        name = "kvm" if reason is AcceleratorReason.UNVERIFIED else "tcg"
        finding = assess_accelerator(Virtualization(accelerator=name, reason=reason))
        assert (finding.level, bool(finding.advice)) == ("error", True)
    configured = Virtualization(accelerator="kvm", reason=AcceleratorReason.CONFIGURED)
    assert assess_accelerator(configured).level == "ok"
    levels = {x: assess_kernel_watchdog(KernelWatchdog(state=x)).level for x in WatchdogState}
    faults = [state for state, level in levels.items() if level == "error"]
    assert faults == [WatchdogState.SYSTEMD, WatchdogState.UNAVAILABLE]


@pytest.mark.parametrize(
    ("models", "expected"),
    [(("apparmor", "dac"), "apparmor"), (("none", "dac"), "none"), ((), "none")],
)
def test_a_separate_user_is_no_confinement(models: tuple[str, ...], expected: str) -> None:
    listed = "".join(f"<secmodel><model>{model}</model></secmodel>" for model in models)
    assert read_security_model(f"<capabilities><host>{listed}</host></capabilities>") == expected
