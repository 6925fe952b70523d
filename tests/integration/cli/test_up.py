"""`vmpool up` fails early, sets up trust for its clients, and leaves no stale state."""

import asyncio
import json
import subprocess
import sys
from hashlib import sha256
from pathlib import Path
from ssl import PEM_cert_to_DER_cert, create_default_context
from urllib.request import urlopen

import msgspec
import pytest

from shared.process.programs import die_with_parent
from shared.process.supervision import Child, ChildFailed
from tests.support.cli import argv, environment, json_output, vmpool
from tests.support.pool import WAIT_TIMEOUT_S, RunningPool, until
from vmpool.machine.config.machine_files import MASTER_DATA
from vmpool.machine.config.plan import new_plan


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (("--listen", "nonsense"), "--listen nonsense: use ADDRESS:PORT"),
        (("--listen", "127.0.0.1:99999"), "use ADDRESS:PORT"),
        (("--password-file", "/nonexistent"), "/nonexistent cannot be read"),
        (("--password-file", "/dev/null"), "/dev/null contains no password"),
        (("--hypervisor", "magic"), "one of simulated, embed, lab"),
        (("--masters", "2"), "--masters 2: use 1 or 3"),
        (("--ready-file", "/nonexistent/ready"), "the directory does not exist"),
    ],
)
def test_impossible_settings_are_reported_before_anything_starts(
    tmp_path: Path, options: tuple[str, ...], told: str
) -> None:
    nobody = RunningPool(tmp_path / "data", hosts=0, hypervisor="simulated")
    done = vmpool(nobody, "up", *options, code=1)
    assert told in " ".join(done.stderr.split())
    assert not nobody.data.exists()


def test_the_directory_that_locates_another_pool_is_left_alone(tmp_path: Path) -> None:
    nobody = RunningPool(tmp_path, hosts=0, hypervisor="simulated")
    known = tmp_path / "vmpool.json"
    known.write_text('{"server": "https://192.0.2.1"}')
    told = vmpool(nobody, "up", code=1).stderr
    assert "refers to a pool on other machines" in " ".join(told.split())
    assert [*tmp_path.iterdir()] == [known]


def test_the_directory_of_an_earlier_build_is_refused_untouched(tmp_path: Path) -> None:
    stopped_pool = RunningPool(tmp_path, hosts=0, hypervisor="simulated")
    (tmp_path / "plan.json").write_text('{"pool": "vmpool", "format": 1}')
    error = " ".join(vmpool(stopped_pool, "up", code=1).stderr.split())
    assert "before vmpool 0.2.0" in error
    assert "choose another directory" in error
    assert [x.name for x in tmp_path.iterdir() if "lock" not in x.name] == ["plan.json"]


def test_the_number_of_masters_of_an_existing_pool_cannot_be_changed(tmp_path: Path) -> None:
    stopped_pool = RunningPool(tmp_path, hosts=0, hypervisor="simulated")
    (tmp_path / "plan.json").write_bytes(msgspec.json.encode(new_plan("vmpool", 1)))
    error = vmpool(stopped_pool, "up", "--masters", "3", code=1).stderr
    assert "was created with --masters 1" in error


@pytest.mark.nats
@pytest.mark.nightly
def test_each_of_three_masters_serves_clients_and_runs_jobs(tmp_path: Path) -> None:
    pool, ready = (
        RunningPool(tmp_path / "pool", hosts=1, hypervisor="simulated"),
        tmp_path / "ready",
    )
    options = ("--hosts", "1", "--listen", "0.0.0.0:0", "--ready-file", str(ready))
    # The second start keeps the number of masters.
    for masters, leader in ((("--masters", "3"), "master2"), ((), "master3")):
        process = subprocess.Popen(
            argv("up", *options, *masters), env=environment(pool.data), preexec_fn=die_with_parent
        )
        try:
            until(ready.exists, what="the pool serves")
            if json_output(pool, "master", "list")[leader]["state"] != "leader":
                vmpool(pool, "master", "step-down", "--to", leader)
            (tmp_path / leader).mkdir()
            vmpool(pool, "backup", "schedule", "--to", str(tmp_path / leader))
        finally:
            process.terminate()
            process.wait(WAIT_TIMEOUT_S)


@pytest.mark.nats
def test_a_masters_configuration_error_is_shown_immediately(tmp_path: Path) -> None:
    nobody = RunningPool(tmp_path / "data", hosts=0, hypervisor="simulated")
    done = vmpool(nobody, "up", "--hosts", "1", "--listen", "127.0.0.1:0", "--pool", "a.b", code=1)
    assert "use only letters, digits and hyphens" in " ".join(done.stderr.split())


@pytest.mark.parametrize(
    ("output", "told"),
    [
        ("begins\nno such thing\n\n", "^no such thing$"),
        ('{"event": "begins"}\n{"event": "ends", "why": "no such thing"}\n', "^no such thing$"),
        ("", "no output in .*log$"),
    ],
)
async def test_a_child_whose_end_is_final_is_not_started_again(
    tmp_path: Path, output: str, told: str
) -> None:
    script = f"import sys; sys.stderr.write({output!r}); sys.exit(2)"
    argv = [sys.executable, "-c", script]
    child = Child("child", argv, log_file=tmp_path / "log", final_codes=(2,))
    with pytest.raises(ChildFailed, match=told):
        await asyncio.wait_for(child.run(), 60.0)


@pytest.mark.nats
def test_a_pool_that_all_may_reach_is_trusted_by_its_own_clients_alone(tmp_path: Path) -> None:
    # given: what a start that was killed has left
    ready = tmp_path / "ready.json"
    ready.write_text("stale")
    pool = RunningPool(tmp_path / "pool", hosts=1, hypervisor="simulated")
    options = ("--hosts", "1", "--listen", "0.0.0.0:0", "--ready-file", str(ready))
    process = subprocess.Popen(
        argv("up", *options), env=environment(pool.data), preexec_fn=die_with_parent
    )
    try:
        until(lambda: not ready.exists(), what="the readiness file is removed")
        until(ready.exists, what="the pool serves")
        server = json.loads(ready.read_text())["server"]
        assert server.startswith("https://")
        assert "host1" in vmpool(pool, "host", "list").stdout
        shown = vmpool(pool, "certificate-list", "params=fingerprint-sha256", "--minimal").stdout
        pem = (pool.data / "master" / MASTER_DATA / "tls/certificate.pem").read_text()
        assert bytes.fromhex(shown.replace(":", "")) == sha256(PEM_cert_to_DER_cert(pem)).digest()
        with urlopen(f"{server}/authority", context=create_default_context(cadata=pem)) as offered:
            assert offered.read().decode().startswith(pem)
        # A server that is named is judged as any other.
        unknown = vmpool(pool, "--server", server, "status", code=3)
        assert "untrusted certificate" in " ".join(unknown.stderr.split())
    finally:
        process.terminate()
        process.wait(WAIT_TIMEOUT_S)
    assert not ready.exists()
