"""Each kind of file that users save gives the same result in its ordinary variants, or an error."""

import gzip
import io
import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from pool_master.config import MasterConfig
from pool_master.shell.api import image_catalog
from pool_master.shell.leader.channels import read_channels
from shared.process.config import load_settings
from shared.process.documents import DEPTH_MAX, parse_json, parse_toml
from shared.xenapi.errors import XenApiError
from tests.support.ssh_keys import SSH_KEY
from vmpool.cli.disks import cloud_init
from vmpool.cli.pool import recovery_key
from vmpool.client import settings
from vmpool.client.errors import ClientError
from vmpool.client.output.render import read_secret
from vmpool.client.vm_record import read_record
from vmpool.importing.vmware.plan import read_plan
from vmpool.machine.jobs.dispatcher import read_environment_file
from vmpool.simulator.scenarios.reader import SCENARIO_DIRECTORY, ScenarioError, load_scenario

Reader = Callable[[Path], object]


def piped(read: Callable[[], object]) -> Reader:
    def read_standard_input(file: Path) -> object:
        with pytest.MonkeyPatch.context() as patch, io.TextIOWrapper(file.open("rb")) as stream:
            patch.setattr(sys, "stdin", stream)
            return read()

    return read_standard_input


KINDS: Final[dict[str, tuple[Reader, str]]] = {
    "configuration": (
        lambda x: load_settings(MasterConfig, x, prefix="NONE_"),
        '# Zoë\nuser = "anna"\n',
    ),
    "channels": (read_channels, '[webhook.chat]\nurl = "https://chat.example/a"\n'),
    "catalog": (
        image_catalog._read,
        '[own]\nurl = "https://a.example/a.img"\nchecksum_file = "SUMS"\nuser = "anna"\n',
    ),
    "plan": (read_plan, 'server = "a"\nuser = "Zoë"\npool = "b"\n'),
    "scenario": (
        lambda x: load_scenario(str(x)),
        (SCENARIO_DIRECTORY / "power-cut.toml").read_text(),
    ),
    "backup.env": (read_environment_file, "# S3\nA=b c\nexport D='e'\n"),
    "password": (lambda x: settings._explicit_password(x, "root"), "Zoë's secret\n"),
    "piped password": (piped(lambda: read_secret("")), "Zoë's secret\nmore\n"),
    "recovery key": (recovery_key._read_key, "a key\n"),
    "record": (lambda x: read_record(str(x)), '{\n"name_label": "Zoë"\n}\n'),
    "piped record": (piped(lambda: read_record("-")), '{\n"name_label": "Zoë"\n}\n'),
    "user data": (lambda x: cloud_init._read_file(str(x)), "#!/bin/sh\necho Zoë\n"),
    "SSH keys": (lambda x: cloud_init._public_keys(str(x)), f"# Zoë\n{SSH_KEY}\n"),
}
ERRORS: Final = (ClientError, OSError, ScenarioError, ValueError, XenApiError)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (path := tmp_path / "saved.toml").touch(0o600)
    return path


@pytest.mark.parametrize("kind", KINDS)
def test_a_byte_order_mark_and_line_ends_make_no_difference(kind: str, file: Path) -> None:
    read, text = KINDS[kind]
    file.write_bytes(text.encode())
    clean = read(file)
    for variant in (text.replace("\n", "\r\n"), text.replace("\n", "\r"), f"\ufeff{text}"):
        file.write_bytes(variant.encode())
        assert read(file) == clean


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("kind", KINDS)
def test_utf_16_is_named(kind: str, encoding: str, file: Path) -> None:
    read, text = KINDS[kind]
    file.write_bytes(text.encode(encoding))
    with pytest.raises(ERRORS, match="save it as UTF-8, not UTF-16"):
        read(file)


@pytest.mark.parametrize("kind", KINDS)
def test_a_disk_image_is_refused_as_too_large(kind: str, file: Path) -> None:
    os.truncate(file, 256 << 20)
    with pytest.raises(ERRORS, match="larger than the limit"):
        KINDS[kind][0](file)


@pytest.mark.parametrize("words", ["vm create a --cloud-init", "vm create --from-json"])
def test_a_refusal_needs_little_memory_and_cpu_time(words: str) -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
        resource.setrlimit(resource.RLIMIT_CPU, (10, 10))

    command = [str(Path(sys.executable).with_name("vmpool")), *words.split(), "/dev/zero"]
    done = subprocess.run(command, preexec_fn=limit, capture_output=True, text=True, check=False)
    assert "larger than the limit" in done.stderr


@pytest.mark.parametrize("depth", [DEPTH_MAX + 2, 100_000])
def test_deep_nesting_is_refused(depth: int) -> None:
    lists, key = "[" * depth + "]" * depth, "a." * depth + "a"
    for text in (f"a = {lists}", f"{key} = 1", f"[{key}]", f"b = {{ {key} = 1 }}"):
        with pytest.raises(ValueError, match="nested"):
            parse_toml(text)
    with pytest.raises(ValueError, match="nested"):
        parse_json(lists)


def test_compressed_user_data_is_unchanged(file: Path) -> None:
    file.write_bytes(content := gzip.compress(b"#cloud-config\r\n"))
    assert cloud_init._read_file(str(file)) == content


def test_a_line_of_backup_env_is_used_or_refused(file: Path) -> None:
    file.write_text(KINDS["backup.env"][1])
    assert read_environment_file(file) == {"A": "b c", "D": "e"}
    file.write_text("A=b\nRESTIC_PASSWORD: hunter2\n")
    with pytest.raises(OSError, match="line 2 is not of the form NAME=VALUE"):
        read_environment_file(file)
