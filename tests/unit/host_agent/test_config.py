"""The agent's configuration: every key is documented, and every error is reported."""

from dataclasses import fields
from pathlib import Path

import pytest

from host_agent.config import HEARTBEAT_S_MAX, AgentConfig, load_config
from pool_master.core.leases.lease import HEARTBEATS_PER_LEASE, LEASE_S_MIN
from shared.process.config import ConfigError, as_toml

NEEDED = {"VMPOOL_AGENT_POOL": "lab", "VMPOOL_AGENT_NATS_URLS": "nats://a:1, nats://b:2"}


def test_every_key_is_documented() -> None:
    assert all(each.metadata.get("meaning") for each in fields(AgentConfig))


def test_the_environment_alone_is_enough() -> None:
    config = load_config(None, NEEDED)
    assert config.pool == "lab"
    assert config.nats_urls == ("nats://a:1", "nats://b:2")


def test_the_environment_wins_over_the_file(tmp_path: Path) -> None:
    file = tmp_path / "agent.toml"
    file.write_text(
        'pool = "of-the-file"\nnats_urls = ["nats://c:3"]\nstarts_max = 3\nheartbeat_s = 0.5\n'
    )
    config = load_config(
        file, {"VMPOOL_AGENT_POOL": "lab", "VMPOOL_AGENT_WATCHDOG_ENABLED": "false"}
    )
    assert (config.pool, config.nats_urls) == ("lab", ("nats://c:3",))
    assert (config.starts_max, config.heartbeat_s) == (3, 0.5)
    assert config.watchdog_enabled is False


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("POOL", "a.b"),
        ("POOL", ""),
        ("NATS_URLS", ""),
        ("HOST_UUID", "seven"),
        ("HYPERVISOR_URI", "vbox:///"),
        ("ACCELERATOR", "warp"),
        ("HEARTBEAT_S", "0"),
        ("HEARTBEAT_S", "nan"),
        ("HEARTBEAT_S", "2"),
        ("FIRST_LEASE_S", "1"),
        ("HEARTBEAT_S", "fast"),
        ("STARTS_MAX", "0"),
        ("STARTS_MAX", "1.5"),
        ("PEER_PORT", "70000"),
        ("WATCHDOG_ENABLED", "perhaps"),
    ],
)
def test_a_wrong_value_is_refused_in_one_line_that_names_the_key(key: str, value: str) -> None:
    with pytest.raises(ConfigError) as error:
        load_config(None, {**NEEDED, f"VMPOOL_AGENT_{key}": value})
    text = str(error.value)
    assert text.startswith(key.lower())
    assert "\n" not in text


def test_the_shortest_lease_survives_two_lost_requests_at_the_longest_interval() -> None:
    assert HEARTBEATS_PER_LEASE * HEARTBEAT_S_MAX <= LEASE_S_MIN


def test_a_written_configuration_can_be_loaded_again(tmp_path: Path) -> None:
    written = {
        "pool": "lab",
        "nats_urls": ["nats://a:1", "nats://b:2"],
        "data_dir": '/srv/"pool" \\ é 😀',
        "starts_max": 3,
        "heartbeat_s": 0.5,
        "watchdog_enabled": False,
    }
    file = tmp_path / "agent.toml"
    file.write_text(as_toml(written), encoding="utf-8")
    config = load_config(file, {})
    assert {key: getattr(config, key) for key in written} == {
        **written,
        "nats_urls": ("nats://a:1", "nats://b:2"),
    }


@pytest.mark.parametrize("text", ["speed = 9", "pool = 7", "pool = ", "pool = [1]"])
def test_a_wrong_file_is_refused(tmp_path: Path, text: str) -> None:
    file = tmp_path / "agent.toml"
    file.write_text(text)
    with pytest.raises(ConfigError):
        load_config(file, NEEDED if "speed" in text else {})


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config(tmp_path / "nowhere.toml", NEEDED)


def test_an_unknown_environment_variable_is_refused() -> None:
    with pytest.raises(ConfigError, match="VMPOOL_AGENT_ISO_FOLDER: no such key"):
        load_config(None, {"VMPOOL_AGENT_ISO_FOLDER": "/srv/iso"})


def test_the_configuration_of_an_earlier_build_is_refused_with_advice(tmp_path: Path) -> None:
    (tmp_path / "agent.toml").write_text('storage_folder = "/srv/vms"')
    with pytest.raises(ConfigError, match=r"^storage_folder: no such key: .*upgrade\.md$"):
        load_config(tmp_path / "agent.toml", {})
