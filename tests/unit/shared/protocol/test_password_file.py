"""The master, the CLI and the machine service find the same passwords in a password file."""

import json
from pathlib import Path

import msgspec
import pytest

from shared.protocol.password_file import parse_password_file
from shared.xenapi.enums import Role
from vmpool.client.errors import OperationError
from vmpool.client.settings import GlobalOptions, resolve_target
from vmpool.machine.config.plan import new_plan
from vmpool.machine.doctor.passwords import check_passwords
from vmpool.machine.joining.plan_store import PlanStore

SECRET = "Tall-otter-window"


def master_directory(root: Path, content: bytes) -> Path:
    (etc := root / "etc/vmpool").mkdir(parents=True)
    (etc / "password").write_bytes(content)
    (etc / "plan.json").write_bytes(msgspec.json.encode(new_plan("lab", 1)))
    (etc / "vmpool.json").write_text(json.dumps({"user": "root", "password_file": "password"}))
    return etc


@pytest.mark.parametrize(
    ("text", "password", "ignored"),
    [
        (f"{SECRET}\n# auditors\n", SECRET, (2,)),
        (f"  # root\n\n{SECRET}\r\n \n", SECRET, (1, 4)),
        (f"\ufeff# root\n{SECRET}", SECRET, (1,)),
        (f"anna:readonly:hers\n{SECRET}\nanna:Read-Only:hers\n", SECRET, (1, 3)),
        (f"{SECRET}\n#anna:pool-admin:hers\n", SECRET, (2,)),
        (f"{SECRET}\n# Pr\udcfcfer\n", SECRET, (2,)),
        (f"root:pool-admin:{SECRET}\n# auditors\n", SECRET, (2,)),
        (f"root:pool-admin:old\nroot:pool-admin:{SECRET}\nnote\n", SECRET, (1, 3)),
        (f"#{SECRET}\n\n", f"#{SECRET}", ()),
        (f"#{SECRET}\n \n", f"#{SECRET}", (2,)),
        (f"a:b:{SECRET}\n", f"a:b:{SECRET}", ()),
        (f" {SECRET}: \n", f" {SECRET}: ", ()),
    ],
)
def test_all_readers_find_roots_password(
    tmp_path: Path, text: str, password: str, ignored: tuple[int, ...]
) -> None:
    etc = master_directory(tmp_path, content := text.encode(errors="surrogateescape"))
    parsed = parse_password_file("root", content)
    assert (parsed.accounts, parsed.ignored) == ({"root": (Role.POOL_ADMIN, password)}, ignored)
    for file in ("", str(etc / "password")):
        assert resolve_target(GlobalOptions(data=str(etc), password_file=file)).password == password
    PlanStore(tmp_path).adopt_root_password()
    assert PlanStore(tmp_path).read().password == password


@pytest.mark.parametrize(
    "content",
    [
        f"{SECRET}\n{SECRET}2\n".encode(),
        f"#{SECRET}\n# auditors\n".encode(),
        f"{SECRET}\xe4\n# auditors\n".encode("latin-1"),
        f"{SECRET}\n".encode("utf-16"),
        f"{SECRET}\n".encode("utf-16-le"),
    ],
)
def test_an_ambiguous_file_gives_root_no_password_and_is_never_quoted(
    tmp_path: Path, content: bytes
) -> None:
    etc = master_directory(tmp_path, content)
    assert parse_password_file("root", content).accounts == {}
    before = PlanStore(tmp_path).read().password
    PlanStore(tmp_path).adopt_root_password()
    assert PlanStore(tmp_path).read().password == before
    with pytest.raises(OperationError, match="lines 1, 2 are ignored") as refusal:
        resolve_target(GlobalOptions(data=str(etc)))
    (finding,) = check_passwords("root", str(etc / "password"))
    assert (finding.level, "lines 1, 2" in finding.text) == ("error", True)
    assert "otter" not in f"{refusal.value}{finding}".replace("\\x00", "").replace("\0", "")


def test_users_keep_working_beside_an_ambiguous_password() -> None:
    parsed = parse_password_file("root", b"one\nanna:read-only:h:e:r:s\ntwo\n")
    assert parsed.accounts == {"anna": (Role.READ_ONLY, "h:e:r:s")}


def test_doctor_reports_a_comment_that_is_the_only_candidate(tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text(f"anna:pool-admin:{SECRET}\n# our two auditors\n")
    (finding,) = check_passwords("root", str(file))
    assert finding.text.startswith("line 2 ")


def test_the_description_of_many_ignored_lines_is_short() -> None:
    problem = parse_password_file("root", b"secret\n" + b"#\n" * 10_000).problem
    assert problem.endswith(" 11 and 9990 more are ignored")
