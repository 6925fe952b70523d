"""Shell completion covers every parameter that names an object, is harmless, and never hangs."""

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from tests.support.cli import COMMAND_TIMEOUT_S, argv, environment
from vmpool.cli import completion
from vmpool.cli.app import app_for

# The metavars of texts that are not the name of an object in the pool.
PLAIN_VALUES = {
    "DAYS",
    *("ACTOR", "ADDRESS", "ADDRESS:PORT", "CATEGORY", "CODE", "DIR", "DN", "DOMAIN", "DURATION"),
    *("FILE", "FILTER", "FORMAT", "HH:MM", "INTERFACE", "IQN", "KEY", "KEY=VALUE…", "KIND", "LIST"),
    *("MAC", "MAXIMUM", "NAME|FILE|all", "ORDER", "OUTCOME", "PATH", "PORTALS", "PRIORITY", "RATE"),
    *("REASON", "REGEX", "REPOSITORY", "SCSI_ID", "SELECTOR", "SERVER:/PATH", "SERVER:/PATH|DIR"),
    *("SHELL", "SIZE", "STATE", "TARGET", "TEXT", "TIME", "TYPE", "URL", "URLS", "UUID", "VERB"),
    *("CIDR", "IP", "SUM", "NIC=NAME", "NIC=ADDRESS", "windows|linux"),
    *("SERVER", "SHA256", "PATTERN", "DATASTORE=PATH", "RULE"),
    *("ZONE", "bios|uefi", "migrate|suspend|shutdown", "WORDS"),
}
# The parameters for a new name, or for a name outside the pool. --name is always one of them, and so
# is the NAME of a `create` command.
OTHER_NAMES = {
    *("up --user", "up --pool", "pool init --pool", "pool join token", "ha forecast --case"),
    *("vm install name", "vm snapshot name", "vm clone name", "vm copy name", "vm rename name"),
    *("vm import --only", "site add --as", "site add --user", "host adopt --vm"),
    *("network bridge --interface", "user add-group name", "sr create --chap-user"),
    *("sr create --ceph", "sr create --ceph-pool", "sr create --ceph-user"),
    *("directory enable --bind-user", "directory enable --group-attribute"),
    *("sr relocate location", "sr relocate --ceph-pool", "host accept-change bridge"),
    *("vm create --guest-user", "vm import --guest-user", "vm import --property"),
    *("pci create-group name", "pool proxy --as", "backup restore --made-by"),
    *("vmware plan --vmware-user", "vmware plan --network", "pool restore --from"),
    "audit --object",
    *(f"vmware {verb} vms" for verb in ("copy", "test", "cutover", "rollback")),
}


def parameters(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield from ((path, each) for each in command.params if not each.hidden)
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from parameters(subcommand, (*path, name))


def test_every_parameter_that_names_an_object_is_completed() -> None:
    """Give a new parameter a metavar from `completion.SOURCES`, or else list it above."""
    unknown, used = [], set()
    for path, parameter in parameters(typer.main.get_command(app_for([]))):
        name = " ".join([*path, parameter.opts[0]])
        if source := completion.source_of(parameter, path[0] if path else ""):
            used.add(source)
        elif parameter.type.name in {"str", "text"} and not (
            (parameter.metavar or "").strip("[].") in PLAIN_VALUES
            or name in OTHER_NAMES
            or name.endswith((" --name", " create name"))
        ):
            unknown.append(f"{name} {parameter.metavar}")
    assert unknown == []
    assert [kind for kind, source in completion.SOURCES.items() if source not in used] == []


def offered(line: str, shell: str, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> str:
    """Return the output of a completion in a pool that has the same names for every kind."""
    names = ["web", "web 2", "web\\$(id)", "web`id`", "web;id", "web\nid", "web*", "web'", "-web"]
    monkeypatch.setattr(completion, "_fetch_names", lambda *_: names)
    words = line.split(" ")
    monkeypatch.setenv("_VMPOOL_COMPLETE", f"complete_{shell}")
    monkeypatch.setenv("_TYPER_COMPLETE_ARGS", line)
    if shell == "bash":
        monkeypatch.setenv("COMP_WORDS", "\n".join(words))
        monkeypatch.setenv("COMP_CWORD", str(len(words) - 1))
    with pytest.raises(SystemExit):
        app_for(words[1:])([], prog_name="vmpool")
    return str(capsys.readouterr().out.strip())


@pytest.mark.parametrize(
    ("line", "shell", "expected"),
    [
        ("vmpool sr scan ", "bash", "web\nweb\\ 2"),
        ("vmpool sr scan 'w", "bash", "web\nweb 2"),
        ("vmpool vm set db --prefer a,w", "bash", "a,web\na,web\\ 2"),
        ("vmpool vm migrate db --to w", "zsh", """_arguments '*: :(("web"\n"web 2"))'"""),
    ],
)
def test_names_are_quoted_and_those_that_a_shell_could_evaluate_are_omitted(
    line: str, shell: str, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    assert offered(line, shell, monkeypatch, capsys) == expected


def test_a_pool_that_never_responds_offers_nothing_and_prints_no_error(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        more = {
            "VMPOOL_SERVER": f"http://127.0.0.1:{silent.getsockname()[1]}",
            "VMPOOL_PASSWORD_FILE": os.fspath(tmp_path / "password"),
            "_VMPOOL_COMPLETE": "complete_bash",
            "COMP_WORDS": "vmpool sr scan ",
            "COMP_CWORD": "3",
        }
        done = subprocess.run(
            argv(),
            env=environment(tmp_path, **more),
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
    assert (done.stdout.strip(), done.stderr) == ("", "")
