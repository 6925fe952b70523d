"""The ClusterLabs fence agent interface, tested with a fake agent.

The agent reads key=value lines on standard input. Exit code 0 means that the host is off.
"""

import asyncio
import random
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from pool_master.shell.hosts.fencing import (
    KEY_RETRY_DELAY_S,
    KEY_TIMEOUT_S,
    NO_FENCING,
    OUTPUT_CHARACTERS_SHOWN,
    Fencing,
    PowerStatus,
    read_devices,
)
from shared.messaging.bus import BusUnavailable
from shared.messaging.topics import Topics
from shared.process.config import ConfigError
from shared.process.event_loop import loop_time
from tests.support.nats import state_of
from tests.support.pool import until
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.world.virtual_time import virtual

HOST = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70"


def fake_agent(folder: Path, then: str, name: str = "fence_fake") -> Path:
    agent = folder / name
    agent.write_text(
        f"#!/bin/sh\ncat > {folder}/told\nprintf '%s' \"$*\" > {folder}/words\n{then}\n"
    )
    agent.chmod(0o755)
    return agent


def fencing(
    folder: Path, then: str, *, wait_s_max: float = 60.0, name: str = "fence_fake"
) -> Fencing:
    file = folder / "fence.toml"
    agent = fake_agent(folder, then, name)
    file.write_text(
        f'[{HOST}]\nagent = "{agent}"\nip = "192.0.2.31"\nusername = "admin"\nplug = 3\nrevision = 2\n'
    )
    file.chmod(0o600)
    return Fencing(read_devices(file), None, wait_s_max=wait_s_max)


async def test_an_agent_gets_its_options_on_stdin_and_its_success_is_the_evidence(
    tmp_path: Path,
) -> None:
    devices = fencing(tmp_path, "exit 0")
    assert devices.has_device(HOST)
    assert not devices.has_device("another")
    assert (await devices.power_off(HOST)).startswith("fence_fake has switched its power off")
    told = (tmp_path / "told").read_text().splitlines()
    assert told == ["ip=192.0.2.31", "username=admin", "plug=3", "action=off"]
    assert (tmp_path / "words").read_text() == ""


async def test_an_agent_switches_a_host_on_too(tmp_path: Path) -> None:
    assert await fencing(tmp_path, "exit 0").power_on(HOST)
    assert (tmp_path / "told").read_text().splitlines()[-1] == "action=on"
    assert not await fencing(tmp_path, "exit 1").power_on(HOST)


async def test_an_agent_that_fails_proves_nothing(tmp_path: Path) -> None:
    assert await fencing(tmp_path, "echo no such plug; exit 1").power_off(HOST) == ""
    devices = fencing(tmp_path, "exit 0")
    (tmp_path / "fence_fake").unlink()
    assert (await devices.power_off(HOST), await devices.status(HOST)) == ("", PowerStatus.UNKNOWN)


@pytest.mark.parametrize(
    ("script", "status"),
    [
        ("echo 'Status: ON'", PowerStatus.ON),
        ("echo 'a warning' >&2; echo 'Status: OFF'; exit 2", PowerStatus.OFF),
        ("exit 2", PowerStatus.OFF),
        ("echo 'Status: OFF'; exit 1", PowerStatus.UNKNOWN),
        ("echo 'usage: fence_fake [-h]' >&2; exit 2", PowerStatus.UNKNOWN),
        ("if then", PowerStatus.UNKNOWN),
    ],
)
async def test_exit_code_2_means_off_unless_it_comes_with_an_error_message(
    tmp_path: Path, script: str, status: PowerStatus
) -> None:
    assert await fencing(tmp_path, script).status(HOST) is status


async def test_a_fingerprint_depends_on_the_configuration_and_on_the_secret_of_the_pool(
    tmp_path: Path,
) -> None:
    topics, broker = Topics("fencing"), MemoryBroker(random.Random(1))
    broker.ensure_streams(topics)

    async def fingerprint(table: str, *, secret: str = "of this pool") -> str:
        file = tmp_path / "fence.toml"
        file.write_text(f'[{HOST}]\nagent = "sh"\n{table}')
        file.chmod(0o600)
        key = MemoryKeyValue(MemoryBus(broker, "master"), topics.leader_bucket, secret)
        return (await Fencing(read_devices(file), key, wait_s_max=1.0).fetch_fingerprints())[HOST]

    assert await NO_FENCING.fetch_fingerprints() == {}
    # Two masters that find no key agree on one.
    first, second = await asyncio.gather(
        fingerprint('plug = 3\npassword = "a"'), fingerprint('password = "a"\nplug = "3"')
    )
    assert first == second
    assert first != await fingerprint('plug = 4\npassword = "a"')
    assert first != await fingerprint('plug = 3\npassword = "a"\nrevision = 2')
    assert first != await fingerprint('plug = 3\npassword = "a"', secret="of another pool")
    # The event log stores fingerprints, so a new formula would forget every miswired device.
    known = MemoryKeyValue(MemoryBus(broker, "master"), topics.leader_bucket, "known")
    await known.put(b"key", revision=0, timeout_s=60.0)
    assert await fingerprint("plug = 3", secret="known") == "cd99bf6838ade121ba59c3456412fd97"


@virtual
async def test_a_secret_whose_write_has_timed_out_is_not_used_and_the_read_is_retried() -> None:
    async def time_out(*_: object, timeout_s: float, **__: object) -> None:
        await asyncio.sleep(timeout_s)
        raise BusUnavailable("no response")

    async def get(*, timeout_s: float) -> tuple[int, bytes] | None:
        if (outcome := next(reads, "found")) == "timeout":
            await time_out(timeout_s=timeout_s)
        return (1, b"of another master") if outcome == "found" else None

    reads, began = iter(("timeout", "missing")), loop_time()
    ports: Any = SimpleNamespace(get=get, put=time_out, configuration="plug 1")
    fetch = Fencing({HOST: ports}, ports, wait_s_max=60.0).fetch_fingerprints
    assert await fetch() == await fetch()
    assert loop_time() - began == pytest.approx(2 * (KEY_TIMEOUT_S + KEY_RETRY_DELAY_S), abs=0.01)


async def test_an_agent_that_hangs_is_ended_with_its_children(tmp_path: Path) -> None:
    began = time.monotonic()
    devices = fencing(tmp_path, f"sleep 60 & echo $! > {tmp_path}/child; wait", wait_s_max=2.0)
    assert await devices.power_off(HOST) == ""
    assert time.monotonic() - began < 60.0
    # A very busy machine may have begun none.
    child = tmp_path / "child"
    pid = int(child.read_text().strip() or 0) if child.exists() else 0
    await asyncio.to_thread(
        until, lambda: state_of(pid) in {"", "Z"}, what="the child process has exited"
    )


@pytest.mark.parametrize(
    ("text", "mode", "wrong"),
    [
        ("[host]\nagent = 'fence_that_is_nowhere'", 0o600, "fence.toml: host: .* not installed"),
        ("[host]\nip = '192.0.2.1'", 0o600, "agent = NAME"),
        ("host = 1", 0o600, "agent = NAME"),
        ("[host", 0o600, "invalid TOML"),
        ("\udc80", 0o600, "cannot be read"),
        ("[host]\nagent = 'sh'", 0o644, "chmod 600"),
        ('[host]\nagent = "sh"\nx = "a\\nb"', 0o600, "must not contain a line break"),
    ],
)
def test_an_unusable_configuration_is_reported_at_the_start(
    tmp_path: Path, text: str, mode: int, wrong: str
) -> None:
    file = tmp_path / "fence.toml"
    file.write_text(text, errors="surrogateescape")
    file.chmod(mode)
    with pytest.raises(ConfigError, match=wrong):
        read_devices(file)


async def test_the_service_log_has_the_end_of_a_failed_agents_output(tmp_path: Path) -> None:
    devices = fencing(tmp_path, r"printf '%999s\377' 'no such plug'; exit 3")
    with capture_logs() as lines:
        await devices.status(HOST)
        await devices.power_off(HOST)
    output = "no such plug\N{REPLACEMENT CHARACTER}".rjust(OUTPUT_CHARACTERS_SHOWN)
    common: dict[str, object] = {"log_level": "warning", "host": HOST}
    failed = common | {"event": "fencing.failed", "code": 3, "output": output}
    assert [dict(line) for line in lines] == [
        failed | {"action": "status"},
        common | {"event": "fencing.started", "agent": "fence_fake", "action": "off"},
        failed | {"action": "off"},
    ]


@pytest.mark.parametrize(
    "name", ["fence_vmware_rest", "fence_virsh.sh", "fence_amt", "fence_ipmilan"]
)
async def test_the_off_of_a_machine_that_may_be_suspended_is_no_proof(
    name: str, tmp_path: Path
) -> None:
    is_proof = name == "fence_ipmilan"
    status = await fencing(tmp_path, "echo 'Status: OFF'; exit 2", name=name).status(HOST)
    assert (status is PowerStatus.OFF) == is_proof
    evidence = await fencing(tmp_path, "echo 'Success: Already OFF'", name=name).power_off(HOST)
    assert bool(evidence) == is_proof
    assert await fencing(tmp_path, "echo 'Success: Powered OFF'", name=name).power_off(HOST)


@pytest.mark.parametrize("may_suspend", [True, False])
async def test_a_custom_agent_can_declare_that_its_off_is_no_proof(
    tmp_path: Path, *, may_suspend: bool
) -> None:
    agent, config = tmp_path / "hyperv", tmp_path / "fence.toml"
    agent.write_text("#!/bin/sh\ngrep -q may_suspend || exit 2\n")
    agent.chmod(0o700)
    config.write_text(f'["{HOST}"]\nagent = "{agent}"\nmay_suspend = {str(may_suspend).lower()}\n')
    config.chmod(0o600)
    status = await Fencing(read_devices(config), None, wait_s_max=10.0).status(HOST)
    assert status is (PowerStatus.STOPPED if may_suspend else PowerStatus.OFF)
