"""Redaction removes all secrets, and leaves the other text readable."""

import json
from pathlib import Path

import pytest

from tests.support.plans import write_files
from vmpool.cli.log.redaction import REMOVED, Redactor
from vmpool.machine.config.machine_files import Identity


def test_known_secrets_are_removed_everywhere(tmp_path: Path) -> None:
    plan = write_files(tmp_path, {"n1": "10.0.0.1"})
    identity = Identity.load(tmp_path / "n1")
    secrets = [plan.password, *plan.nats_passwords.values()]
    secrets += [identity.host.seed, identity.master.seed]
    for key in (plan.authority.key, identity.tls.decode()):
        secrets += [line for line in key.splitlines() if not line.startswith("-----")]
    assert len(secrets) > 8
    redaction = Redactor([tmp_path])
    texts = [path.read_text() for path in tmp_path.rglob("*") if path.is_file()]
    texts += [f"an error: {secret} is wrong" for secret in secrets]
    left = [redaction.text(text) for text in texts]
    left.append(redaction.json({"deep": [{"text": secret} for secret in secrets]}))
    assert [secret for secret in secrets if any(secret in text for text in left)] == []
    # What helps is still there.
    assert any("10.0.0.1" in text for text in left)


@pytest.mark.parametrize(
    "text",
    [
        'chappassword = "hunter2 and more"',
        "--password=hunter2",
        '{"nats_token": "hunter2"}',
        json.dumps({"why": json.dumps({"db_password": "my hunter2"})}),
        "nats://user:hunter2@10.0.0.1:4222",
        "PASSWORD: hunter2",
        'snmp_priv_passwd = "hunter2"',
        'hexadecimal_kg = "hunter2"',
        'url = "https://chat.example.org/hooks/hunter2"',
        'checkpoint_url = "https://witness.example.org/hunter2"',
    ],
)
def test_unknown_values_of_secret_keys_are_removed(text: str) -> None:
    left = Redactor([]).text(text)
    assert "hunter2" not in left
    assert REMOVED in left


def test_map_changes_keep_the_key_but_not_a_secret_value() -> None:
    held = [
        {"field": "other_config", "key": "root_password", "value": "hunter2"},
        {"field": "xenstore_data", "key": "vm-data/admin_pass", "value": "hunter2"},
        {"field": "other_config", "key": "folder", "value": "/tests"},
    ]
    for each in held:
        each["text"] = f"{each['field']} has {each['key']} = {each['value']}"
    text = Redactor([]).json(held)
    left = json.loads(text)
    assert "hunter2" not in text
    assert [x["key"] for x in left] == [x["key"] for x in held]
    assert [x["value"] for x in left] == [REMOVED, REMOVED, "/tests"]


def test_guest_data_and_snmp_communities_are_removed() -> None:
    changes = [
        {"field": "PV_args", "value": "root=/dev/vda1 join=hunter2"},
        {"field": "xenstore_data", "key": "vm-data/join", "value": "hunter2"},
        {"config": {"PV_args": "join=hunter2", "xenstore_data": {"vm-data/join": "hunter2"}}},
    ]
    text = Redactor([]).json({"events": changes, "VM": {"PV_legacy_args": "hunter2"}})
    text += Redactor([]).text('[host1]\nagent = "fence_apc_snmp"\ncommunity = "hunter2"\n')
    assert "hunter2" not in text
    assert "fence_apc_snmp" in text


def test_names_of_files_and_ordinary_settings_stay() -> None:
    text = 'password_file = "/etc/vmpool/password"\nlease_s = 6.0\n'
    assert Redactor([]).text(text) == text
    held = {"password_file": "/etc/vmpool/password", "monkey": "banana", "passthrough": "on"}
    assert json.loads(Redactor([]).json(held)) == held
