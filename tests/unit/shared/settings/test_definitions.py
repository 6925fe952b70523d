"""Each setting in other_config has one declaration, and typos are refused."""

import re

import pytest

from shared.settings.definitions import REPLICATION_INTERVAL, SETTINGS, settings_of
from tests.support.facts import POOL, VM, a_pool, vm_created
from tests.support.spec import given
from vmpool.client.errors import UsageError
from vmpool.client.object_settings import parse_settings

XENSERVERS = ("mail-destination", "ssmtp-mailhub", "mail-min-priority")
XEN_ORCHESTRAS = "xo:migrationNetwork"
UNITS = {"seconds": "-s", "days": "-days", "MiB/s": "-mib", "Mbit/s": "-mbit"}


def test_keys_are_spelled_in_one_way_and_end_in_their_unit() -> None:
    keys = [setting.key for setting in SETTINGS]
    per_class = [(name, x.key) for x in SETTINGS for name in x.classes]
    assert len(set(per_class)) == len(per_class)
    assert [key for key in keys if not re.fullmatch(r"[a-z]+(-[a-z]+)*", key)] == [XEN_ORCHESTRAS]
    for setting in SETTINGS:
        unit = setting.values.takes.removeprefix("a whole number of ")
        assert setting.key.endswith(UNITS.get(unit, "")), setting.key


@pytest.mark.parametrize(
    ("key", "value", "why"),
    [
        ("return-after-s", "10m", "it takes 0 to 604800 seconds"),
        ("return_after_s", "600", "did you mean return-after-s?"),
        ("replication-evry-s", "60", "did you mean replication-every-s?"),
        ("guests-at-host-stop", "stay", "it takes migrate, suspend or shutdown"),
        ("ha-storm-share", "nan", "it takes a fraction from 0 to 1, such as 0.5"),
        ("migration-rate-mib", "-1", "it takes a whole number of MiB/s from 0 to 999999"),
        ("migration-rate-mib", "1.5", "it takes a whole number of MiB/s from 0 to 999999"),
        ("migration-stall-timeout-s", "0", "it takes 5 to 86400 seconds"),
        ("balance", "on", "it takes off, recommend or auto"),
        ("balance-above", "0.49", "it takes a fraction from 0.5 to 1, such as 0.85"),
        ("balance-above", "85", "it takes a fraction from 0.5 to 1, such as 0.85"),
        ("balance-above", "nan", "it takes a fraction from 0.5 to 1, such as 0.85"),
        ("mail-summary-at", "6", "it takes a time, such as 06:00"),
    ],
)
def test_a_mistyped_setting_is_refused_by_the_api_and_by_the_command(
    key: str, value: str, why: str
) -> None:
    example = given(*a_pool())
    refusal = ("INVALID_VALUE", f"other_config:{key}", f"{value} ({why})")
    example.when_called("pool.add_to_other_config", POOL, key, value).then_refused(*refusal)
    example.when_called("pool.set_other_config", POOL, {key: value}).then_refused(*refusal)
    with pytest.raises(UsageError):
        parse_settings("pool", [f"{key}={value}"])


def test_other_clients_have_keys_of_their_own() -> None:
    example = given(*a_pool(), vm_created())
    for key in ("auto_poweron", "xo:backup:job", "XenCenter.CustomFields.owner", "folder"):
        example.when_called("VM.add_to_other_config", VM, key, "anything").then_apply()
    for setting in settings_of("VM"):
        example.when_called("pool.add_to_other_config", POOL, setting.key[::-1], "x").then_apply()


def test_an_unparsable_stored_value_counts_as_unset() -> None:
    for text in ("", "x", "-1", "1e3", "٣", "9" * 7):
        assert REPLICATION_INTERVAL.value_in({REPLICATION_INTERVAL.key: text}) == 0
    assert REPLICATION_INTERVAL.value_in({REPLICATION_INTERVAL.key: "60"}) == 60
    for setting in SETTINGS:
        assert setting.value_in({}) == setting.default
        setting.value_in({setting.key: "\x00"})


def test_the_command_accepts_only_settings_of_its_class() -> None:
    assert parse_settings("pool", ["ha-storm-share=1", "return-after-s="]) == {
        "ha-storm-share": "1",
        "return-after-s": "",
    }
    for word in ("ready-port=22", "return-after-s", "alert-secrets=x"):
        with pytest.raises(UsageError):
            parse_settings("pool", [word])
