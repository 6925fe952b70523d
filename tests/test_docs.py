"""Checks the documentation: generated pages are current, links resolve, and examples work."""

import configparser
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from fnmatch import fnmatch
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import host_agent.config
import pool_master.config
from deploy.lab.hosts import default_cache
from docs import generate
from docs.docstrings import markdown_blocks
from docs.errors import errors_of
from pool_master.core.api.classes import method_table
from pool_master.shell.process.nats_server import find_binary
from shared.protocol.package_versions import is_prerelease
from tests.source_files import name_of, python_files, text_files
from tests.support.linux.packages import library_environment, unpacked_package

ROOT = Path(__file__).parents[1]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("examples/*.md"), *ROOT.glob("docs/**/*.md")])
HOST = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70"
OTHER_HOST = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e71"
PASSWORD = "secret" * 4
PASSWORDS = dict.fromkeys(("MASTER_PASSWORD", "HOST1_PASSWORD", "CONSUMER1_PASSWORD"), PASSWORD)
LINK = re.compile(r"\[([^\]]*)\]\(([^)#\s]+)(#[^)]*)?\)")
PAGE = re.compile(r"\b(docs/[\w/.-]+\.md)(?:#([\w-]+))?")
# Matches a module's file name, and the name that precedes it in "`Name` (module.py)".
MODULE = re.compile(r"(?:`@?(\w+)`\s+\()?([\w/]+\.py)\b")
INSTALLED_PACKAGES = ("pool_master", "host_agent", "vmpool", "shared", "deploy")
CODE = re.compile(r"`([A-Za-z_]\w*)`")
generated_pages = cache(generate.pages)


def test_the_generated_pages_are_current() -> None:
    old = [
        str(path)
        for path, text in generated_pages().items()
        if not (page := generate.ROOT / path).exists() or page.read_text(encoding="utf-8") != text
    ]
    assert old == [], "the generated pages are out of date: run `poe docs`"


def test_git_marks_the_generated_pages() -> None:
    lines = (ROOT / ".gitattributes").read_text().splitlines()
    patterns = [x.split()[0] for x in lines if x.endswith(" linguist-generated")]
    assert [
        str(path)
        for path, text in generated_pages().items()
        if generate.FROM_HERE not in text and not any(fnmatch(f"/{path}", x) for x in patterns)
    ] == []


def test_no_generated_page_remains_for_a_removed_class() -> None:
    assert generate.stale_pages() == []


def links() -> Iterator[tuple[Path, str, Path]]:
    for page in DOCUMENTS:
        for text, target, _ in LINK.findall(page.read_text(encoding="utf-8")):
            if "://" not in target:
                yield page, text, (page.parent / target).resolve()


def test_every_link_leads_to_a_file() -> None:
    lost = [
        f"{page.relative_to(ROOT)}: {target}" for page, _, target in links() if not target.exists()
    ]
    assert lost == []


def test_every_link_into_a_page_finds_its_heading() -> None:
    lost = [
        f"{page.relative_to(ROOT)}: {target}{anchor}"
        for page in DOCUMENTS
        for _, target, anchor in LINK.findall(page.read_text(encoding="utf-8"))
        if anchor and "://" not in target
        if anchor[1:] not in anchors_of((page.parent / target).resolve())
    ]
    assert lost == []


def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_package_of_the_top_two_levels_is_in_the_code_map() -> None:
    """ruff requires the docstring that describes each deeper package."""
    packages = [
        name_of(path.parent)
        for package in INSTALLED_PACKAGES
        for path in (ROOT / package / "__init__.py", *ROOT.glob(f"{package}/*/__init__.py"))
    ]
    page = (ROOT / "docs" / "ARCHITECTURE.md").read_text()
    assert len(packages) > 30
    assert [package for package in sorted(packages) if f"](../{package})" not in page] == []


def test_the_modules_and_names_in_a_package_docstring_exist() -> None:
    mentions = [
        (path.parent, name, module)
        for path in python_files(*INSTALLED_PACKAGES)
        if path.name == "__init__.py"
        for name, module in MODULE.findall(path.read_text(encoding="utf-8"))
    ]
    assert len(mentions) > 50
    lost = [
        f"{name_of(package)}: {name} {module}"
        for package, name, module in mentions
        if not any(x.exists() and defines(x, name) for x in (package / module, ROOT / module))
    ]
    assert lost == []


def defines(module: Path, name: str) -> bool:
    definition = rf"(def|class|as) {name}\b|^\s*{name}\b.*[=:]"
    return not name or bool(re.search(definition, module.read_text(), re.MULTILINE))


def test_every_page_and_section_that_the_code_names_exists() -> None:
    named = {
        name
        for path in text_files()
        if path.suffix != ".md"
        for name in PAGE.findall(path.read_text(encoding="utf-8"))
    }
    assert len(named) > 10
    assert [name for name, _ in sorted(named) if not (ROOT / name).exists()] == []
    assert [(name, x) for name, x in sorted(named) if x and x not in anchors_of(ROOT / name)] == []


def test_a_name_that_links_to_code_is_defined_there() -> None:
    lost = [
        f"{page.relative_to(ROOT)}: {name} is not in {target.relative_to(ROOT)}"
        for page, text, target in links()
        if target.suffix == ".py" and target.exists()
        for name in CODE.findall(text)
        if not defines(target, name)
    ]
    assert lost == []


def test_methods_documented_as_missing_are_missing_and_their_alternatives_exist() -> None:
    section = (
        (ROOT / "docs" / "reference" / "clients.md")
        .read_text()
        .partition("## Unsupported API methods")[2]
    )
    rows = re.findall(r"^\| (`.*?) \| (.*) \|$", section.partition("\n## ")[0], re.MULTILINE)
    missing, alternatives = (
        re.findall(r"`(\w+\.\w+)`", " ".join(cells)) for cells in zip(*rows, strict=True)
    )
    assert len(missing) > len(rows)
    assert [name for name in missing if name in method_table()] == []
    assert [name for name in alternatives if name not in method_table()] == []


def test_every_method_of_a_vm_operation_documents_operation_blocked() -> None:
    guarded = {
        name: errors_of(name)
        for name, (model, message) in method_table().items()
        if model.name == "VM" and message.operation is not None
    }
    assert len(guarded) > 30
    assert [name for name, errors in guarded.items() if "OPERATION_BLOCKED" not in errors] == []


def test_the_changelog_has_this_version() -> None:
    """`vmpool pool update` shows the changelog to users of older versions."""
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    heading = "Unreleased\n" if is_prerelease(version) else f"{version} - "
    assert f"\n## {heading}" in (ROOT / "CHANGELOG.md").read_text()


def test_every_make_target_in_the_documents_exists() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    named = {
        name
        for page in DOCUMENTS
        for name in re.findall(r"(?:^|`)make ([a-z-]+)(?:`|$)", page.read_text(), re.MULTILINE)
    }
    assert named <= targets


@pytest.mark.parametrize(
    ("file", "module"),
    [("master.toml", pool_master.config), ("agent.toml", host_agent.config)],
)
def test_the_example_configuration_loads(file: str, module: Any) -> None:
    config = module.load_config(ROOT / "deploy" / "config" / file, environment={})
    assert config.pool == "vmpool"


def test_units_start_the_programs_that_are_installed() -> None:
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    for path in sorted((ROOT / "deploy" / "systemd").glob("*.service")):
        unit = configparser.ConfigParser(interpolation=None, strict=False)
        unit.optionxform = str  # type: ignore[assignment, method-assign]
        unit.read(path)
        program, *options = shlex.split(unit["Service"]["ExecStart"])
        assert Path(program).name in {*scripts, "nats-server"}
        assert options[0] in {"--config", "backup"} or options == ["pool", "run"]


def test_no_unit_owns_the_directory_with_the_agents_mounts_and_locks() -> None:
    """systemd deletes a RuntimeDirectory when its unit stops, and changes its owner at a start."""
    for path in (ROOT / "deploy" / "systemd").glob("*.service"):
        for names in re.findall(r"^RuntimeDirectory=(.*)", path.read_text(), re.MULTILINE):
            assert "vmpool" not in names.split(), path.name


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    for path in (ROOT / "deploy" / "systemd").iterdir():
        text = path.read_text().replace("/opt/vmpool/.venv", sys.prefix)
        (tmp_path / path.name).write_text(text)
    argv = ["systemd-analyze", "verify", "--man=no", *map(str, tmp_path.iterdir())]
    # systemd only warns about settings that it does not understand.
    assert subprocess.run(argv, capture_output=True, text=True, check=True).stderr == ""


def run_unpacked(package: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run a package's daemon without installing the package, which would start a service."""
    root = unpacked_package(package, default_cache())
    return subprocess.run(
        [root / "usr/sbin" / package, *options],
        cwd=ROOT,
        env=library_environment(root),
        check=False,
        capture_output=True,
        text=True,
        timeout=300,
        start_new_session=True,
    )


@pytest.mark.nightly
def test_haproxy_accepts_its_example() -> None:
    done = run_unpacked("haproxy", "-c", "-f", "deploy/balancer/haproxy.cfg")
    assert done.returncode == 0, done.stderr


@pytest.mark.nightly
def test_keepalived_accepts_its_example(tmp_path: Path) -> None:
    """Errors are read from a file, because keepalived always ends this check with a signal."""
    complaints = tmp_path / "complaints"
    options = (f"--config-test={complaints}", "-f", "deploy/balancer/keepalived.conf")
    run_unpacked("keepalived", *options)
    assert complaints.read_text() == ""


@pytest.mark.nats
def test_the_example_of_nats_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in PASSWORDS.items():
        monkeypatch.setenv(name, value)
    checked = subprocess.run(
        [str(find_binary()), "-t", "-c", str(ROOT / "deploy" / "nats" / "nats.conf")],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert checked.returncode == 0, checked.stderr


def test_the_api_reference_publishes_no_notes_for_readers_of_the_code() -> None:
    note = re.compile(r"\w\.py\b|\bI\d+\b|\b(?:Args|Returns|Raises):|XenAPI reference \d")
    texts = {name: method.doc for name, (_, method) in method_table().items()}
    texts |= {model.name: model.doc for model, _ in method_table().values()}
    assert [name for name, text in texts.items() if note.search(text)] == []


def test_a_docstring_keeps_its_lists_and_code_and_gets_links() -> None:
    docstring = """Do it like
    VM.start (docs/reference/xenapi.md#limits):

    1. Check `VM.name_label`,
       then `host.enable`.
    2. Act.

    ```python
    if ready:
        VM.start(vm)
    ```
    """
    assert markdown_blocks(docstring) == [
        "Do it like [`VM.start`](VM.md#start) (see [Limits](../reference/xenapi.md#limits)):",
        "1. Check `VM.name_label`, then [`host.enable`](host.md#enable).\n2. Act.",
        "```python\nif ready:\n    VM.start(vm)\n```",
    ]
