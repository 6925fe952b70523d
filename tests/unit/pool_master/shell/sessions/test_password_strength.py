"""Trivially weak passwords are refused when they are set; short passphrases are not."""

import asyncio
from pathlib import Path

import pytest
import zxcvbn.matching

from pool_master.shell.sessions.credentials import hash_password
from pool_master.shell.sessions.password_strength import ADVICE, password_weakness
from shared.xenapi.enums import Role
from shared.xenapi.refs import role_ref
from tests.support.logins import LoginPool
from tests.unit.pool_master.shell.sessions.subjects import OLD_HASH, subject
from vmpool.cli.up.options import UpError, UpOptions, validate_options
from vmpool.machine.doctor.passwords import check_passwords

WEAK = [
    *("password", "Password1!", "P@ssw0rd", "qwertyuiop", "12345678", "abcdefghijkl", "x7#kQ9z"),
    *("a" * 900, "password123" * 9, "1 2 3 4 5", "password password", " " * 8, "vmpool123"),
    *("kowalczyk.zofia", "Kowalczyk1", "aifoz.kyzclawok", "several words " * 100),
    *("p a s s w o r d", "p-a-s-s-w-o-r-d"),
    *("admin@123", "Passw0rd!", "Root@2026", "vmpool123!", "Xenserver1", "@dm1n#2026", "R00t_4711"),
    *("Summer-2026!", "2026@Winter", "Welcome@123456", "Admin@123!@#", "$unshine@99", "Abcd@1234"),
    *("Aa@123456", "Abc@12345", "Qwer@1234", "vmpool-admin-2026", "XenServer@Root1"),
    *("Passport#77", "Pa$$w0rd#1"),
    *("Zofia@2026", "zkowalczyk#1", "K0walczyk_1987!", "Zofia.Kowalczyk.26", "Berlin@24121990"),
]
ACCEPTABLE = [
    *("correct horse", "battery staple", "a long passphrase", "a long password", "long enough"),
    *("only looks on", "my secret word", "x7#kQ9zp", "grüne Äpfel fallen", "let me in now"),
    *("correct horse battery", "battery staple 204816", "Correct-Horse-7", "root of all carrots"),
    *("admin-kT9x-Lq2v", "horse#83920571", "7391-0482-6615-9027", "9f86d081884c", "mV3$rq8!Zt"),
]


def test_only_trivially_weak_passwords_are_refused() -> None:
    assert [x for x in WEAK if not password_weakness(x, "kowalczyk.zofia")] == []
    assert [x for x in ACCEPTABLE if password_weakness(x, "kowalczyk.zofia")] == []


async def test_a_weak_password_keeps_working_but_cannot_be_set() -> None:
    pool = await LoginPool(subject("anna", credential=hash_password("password"))).start_leader()
    session = await pool.log_in("anna", "password")
    for refusal in (
        await pool.refusal("subject.set_password", pool.root, "OpaqueRef:anna", "password"),
        await pool.refusal("session.change_password", session, "password", "anna1234"),
    ):
        assert refusal.startswith("INVALID_VALUE password")
        assert ADVICE in refusal


async def test_one_user_cannot_queue_many_checks() -> None:
    pool = await LoginPool(subject("anna", credential=OLD_HASH)).start_leader()
    session = await pool.log_in("anna", "correct horse")
    calls = (pool.refusal("session.change_password", session, "x", "password") for _ in range(9))
    refusals = await asyncio.gather(*calls)
    assert sum("too many password changes" in refusal for refusal in refusals) == 7


def test_symbols_do_not_multiply_the_cost_of_a_check(monkeypatch: pytest.MonkeyPatch) -> None:
    variants: list[object] = []

    def translate(text: str, table: object) -> str:
        variants.append(table)
        return text

    monkeypatch.setattr(zxcvbn.matching, "translate", translate)
    assert not password_weakness("4@8({[<3691!|70$5+%2", "anna")
    assert 0 < len(variants) < 100


def test_weak_passwords_in_a_password_file_are_reported(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("password\nanna:read-only:correct horse\n")
    (finding,) = check_passwords("root", str(file))
    assert "of root" in finding.text
    options = UpOptions(
        hosts=1,
        hypervisor="simulated",
        data=tmp_path / "pool",
        listen="0.0.0.0:0",
        user="root",
        password_file=file,
        ready_file=None,
    )
    with pytest.raises(UpError, match="easy to guess"):
        validate_options(options)


async def test_a_user_is_created_with_the_password_and_the_role_or_not_at_all() -> None:
    pool, role = await LoginPool().start_leader(), role_ref(Role.VM_ADMIN)
    before = await pool.call("subject.get_all", pool.root)
    for values in (("password", role), ("correct horse", "OpaqueRef:none")):
        await pool.refusal("subject.create_user", pool.root, "anna", *values)
        assert await pool.call("subject.get_all", pool.root) == before

    anna = await pool.call("subject.create_user", pool.root, "anna", "correct horse", role)

    session = await pool.log_in("anna", "correct horse")
    assert await pool.call("subject.get_roles", session, anna) == [role]
