"""The provider's packages reach only a user's home directory, and its reference is complete."""

from pathlib import Path

import pytest

from tests.source_files import ROOT
from vmpool.client.errors import OperationError
from vmpool.client.progress import BackgroundProgress
from vmpool.provider import installation
from vmpool.provider.lifecycle import RESOURCES


def test_servers_get_no_grpc() -> None:
    files = [x.name for x in (ROOT / "requirements").iterdir() if "\ngrpcio==" in x.read_text()]
    assert files == ["provider.txt"]


def test_a_failed_installation_leaves_no_plugin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("sys.executable", "false")
    monkeypatch.setattr(installation, "has_packages", lambda: False)
    with pytest.raises(OperationError, match="module venv"):
        installation.install_provider(BackgroundProgress())
    assert [path.name for path in tmp_path.rglob("*")] == [".terraform.d", "vmpool"]


def test_the_reference_has_every_attribute() -> None:
    page = (ROOT / "docs/reference/provider.md").read_text()
    for name, attribute in (x for each in RESOURCES.values() for x in each.attributes.items()):
        nested = attribute.type if isinstance(attribute.type, dict) else {}
        assert not [x for x in (name, *nested) if f"`{x}`" not in page]
