"""An option that would have no effect is refused or reported, instead of being ignored."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
import typer
from typer.testing import CliRunner

from vmpool.cli.backup.command import app as backup_app
from vmpool.cli.vm import vm_import
from vmpool.client.errors import OperationError, UsageError


def error_of(app: typer.Typer, line: str) -> BaseException | None:
    return CliRunner().invoke(app, line.split()).exception


def import_error(line: str) -> BaseException | None:
    app = typer.Typer()
    app.command()(vm_import.import_vm)
    return error_of(app, f"https://example.com/{line}")


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("run", "--new"),
        ("run", "--copy-to elsewhere"),
        ("run --to s3://bucket/path", "--copy-to elsewhere"),
        ("run --to .", "--schedule offsite"),
        ("verify", "--restore-point 2026"),
        ("verify --from .", "--restore-point 2026"),
        ("verify", "--limit 1"),
        ("verify", "--expect login"),
        ("verify", "--port 22"),
        ("verify", "--timeout 600"),
        ("files web", "--close"),
        ("scrub", "--mbit 1"),
        *(
            (f"{command} web --from .", "--schedule offsite")
            for command in ("restore", "files", "verify", "scrub", "pin", "unpin")
        ),
        ("destroy web --restore-point 2026 --from .", "--schedule offsite"),
    ],
)
def test_a_backup_command_refuses_an_option_without_effect(
    command: str, option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    error = error_of(backup_app, f"{command} {option}")
    assert isinstance(error, UsageError)
    assert str(error).startswith(option.split(maxsplit=1)[0])


@pytest.mark.parametrize("name", ["web.ova", "web.XVA.zst?signature=1"])
@pytest.mark.parametrize("option", ["--memory 2GiB", "--secure-boot", "--network lan", "--only a"])
def test_an_option_for_exported_vms_is_refused_before_the_download(name: str, option: str) -> None:
    error = import_error(f"{name} {option}")
    assert isinstance(error, UsageError)
    assert str(error).startswith(f"{option.split(maxsplit=1)[0]} cannot be used for web.")


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A client whose pool imports every URL as the object "imported"."""
    client = Mock()
    monkeypatch.setattr(vm_import, "pool_session", lambda _: nullcontext(client))
    monkeypatch.setattr(vm_import, "import_url", lambda *_, **_query: ["imported"])
    for name in ("networks_for", "show_new_vm", "_print_driver_hints"):
        monkeypatch.setattr(vm_import, name, lambda *_, **_named: ())
    return client


def expect_disk(monkeypatch: pytest.MonkeyPatch, vdi: str) -> None:
    """Make each installation run its upload for the disk `vdi`."""
    monkeypatch.setattr(vm_import, "install_vms", lambda _client, _terminal, x: x.upload("", [vdi]))


@pytest.mark.usefixtures("client")
def test_an_option_is_reported_if_a_url_turns_out_to_contain_exported_vms(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expect_disk(monkeypatch, "another")
    assert import_error("download --name web") is None
    error = import_error("download --name web --vcpus 2")
    assert isinstance(error, OperationError)
    assert "has finished without --vcpus," in str(error)


def test_a_size_below_that_of_a_downloaded_image_is_refused(
    client: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    expect_disk(monkeypatch, "imported")
    client.call.return_value = 2 << 30  # The result of VDI.get_virtual_size.
    assert "cannot be smaller" in str(import_error("web.qcow2 --size 1GiB"))


@pytest.mark.usefixtures("client")
def test_an_empty_checksum_does_not_skip_the_verification(monkeypatch: pytest.MonkeyPatch) -> None:
    expect_disk(monkeypatch, "another")
    error = import_error("cloud.qcow2 --sha256=")
    assert isinstance(error, UsageError)
    assert str(error).startswith("--sha256 needs 64")


def test_the_password_is_not_taken_from_an_image_on_standard_input() -> None:
    app = typer.Typer()
    app.command()(vm_import.import_vm)
    error = CliRunner().invoke(app, ["-", "--guest-password"], input="first\nrest").exception
    assert isinstance(error, UsageError)
    assert str(error).startswith("--guest-password")
