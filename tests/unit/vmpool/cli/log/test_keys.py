"""`vmpool log verify` trusts the keys of present and former masters, or the given keys."""

from pathlib import Path

import msgspec
import pytest

from pool_master.shell.log.integrity.proofs import TrustedKey
from shared.messaging.nats_bus import Credentials
from shared.messaging.nkeys import Nkey
from vmpool.cli.log.keys import master_keys, parse_keys
from vmpool.client.errors import OperationError
from vmpool.client.log_location import LogLocation
from vmpool.machine.config.plan import Machine, new_plan


def test_the_keys_of_former_masters_count_but_not_those_of_hosts(tmp_path: Path) -> None:
    keys = {name: Nkey.generate() for name in ("former", "present", "host")}
    plan = new_plan("pool", masters=3)
    plan.leading = ["former", "present"]
    plan.machines = [
        Machine(name=name, address=name, master_key=key.public, is_revoked=name == "former")
        for name, key in keys.items()
    ]
    (tmp_path / "seed").write_text(keys["present"].seed)
    location = LogLocation(
        pool="pool",
        name="present",
        config_file=tmp_path / "master.toml",
        nats_urls=(),
        credentials=Credentials(nkey_seed_file=str(tmp_path / "seed")),
        replica_path=tmp_path / "log.sqlite",
    )
    assert master_keys(location) == {keys["present"].public: "present"}

    (tmp_path / "plan.json").write_bytes(msgspec.json.encode(plan))
    assert master_keys(location) == {keys[name].public: name for name in plan.leading}

    (tmp_path / "plan.json").write_bytes(b"{")
    with pytest.raises(OperationError, match="specify them with --key"):
        master_keys(location)


def test_a_key_is_an_nkey_a_verifier_key_or_a_file_of_them(tmp_path: Path) -> None:
    plain = TrustedKey(Nkey.generate().public)
    named, file = TrustedKey(plain.public, "vmpool/uuid"), tmp_path / "keys"
    file.write_text(f"# masters\n\n{named.verifier_key} {plain.public} master1\n{plain.public}\n")
    assert parse_keys([plain.public, named.verifier_key, str(file)]) == [plain, named, named, plain]


@pytest.mark.parametrize("content", [None, b"", b"# none", b"a+b", b"a+b+AQ==", b"\xff"])
def test_a_file_without_valid_keys_is_refused(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "keys").write_bytes(content)
    with pytest.raises(OperationError, match="neither a public key nor a file"):
        parse_keys([str(tmp_path / "keys")])
