"""All native commands follow docs/reference/cli.md, and a wrong guess leads to the right one."""

import errno
import inspect
import json
import os
import re
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
import typer

from tests.support.named_commands import unknown_word
from vmpool.backup.store.directory import Store
from vmpool.cli import app as cli
from vmpool.cli import suggestions
from vmpool.cli.commands import totp
from vmpool.client.errors import ApiError, Interrupted
from vmpool.client.output.render import Terminal

ROOT: Final[Any] = typer.main.get_command(cli.app_for([]))
COMMANDS: Final = suggestions.commands_of(ROOT)
OPTIONS: Final = [
    (path, option)
    for path, command in COMMANDS.items()
    for option in command.params
    if option.param_type_name == "option"
]
# These commands are interactive, run a service, or print a script.
WITHOUT_RESULT: Final = {
    *("vm console", "host console", "pool run", "site run-jobs", "up", "completion"),
}
# Words for which the conventions have another one.
FOREIGN_WORDS: Final = {
    *("delete", "del", "rm", "drop", "purge", "undefine", "ls", "get", "info", "describe"),
    *("inspect", "new", "edit", "modify", "restart"),
}
KEEPING_VERBS: Final = {"remove", "detach", "eject", "forget"}
NOWHERE: Final = ("--server", "unix:/nowhere")


def verb_of(path: str) -> str:
    return path.rpartition(" ")[2].partition("-")[0]


def test_no_command_or_option_uses_a_synonym_of_a_conventional_verb() -> None:
    assert [path for path in COMMANDS if verb_of(path) in FOREIGN_WORDS] == []
    names = {name for _, option in OPTIONS for name in option.opts}
    assert [name for name in names if re.search("delete|remove|purge", name)] == []
    assert [noun for noun in cli.GROUPS if noun.endswith("s")] == []


def test_only_destroy_deletes() -> None:
    deleting = {
        verb_of(path)
        for path, command in COMMANDS.items()
        if re.match("Delete|Destroy", command.help) or "and destroy" in command.help
    }
    assert deleting == {"destroy", "prune", "dismiss"}


def test_no_option_makes_a_command_that_keeps_data_destroy_it() -> None:
    assert [
        f"{path} {option.opts[0]}"
        for path, option in OPTIONS
        if verb_of(path) in KEEPING_VERBS
        and re.search("destroy|delete|erase", f"{option.opts} {option.help}", re.IGNORECASE)
    ] == []


def test_one_option_names_an_sr() -> None:
    assert {x.opts[0] for _, x in OPTIONS if x.metavar == "SR"} == {"--sr"}
    assert {x.metavar for _, x in OPTIONS if x.opts[0] in {"--sr", "--storage"}} == {"SR"}


@pytest.mark.parametrize("names", [["--json"], ["--yes", "-y"], ["--force"], ["--no-wait"]])
def test_a_common_flag_is_the_same_everywhere(names: list[str]) -> None:
    assert all(x.opts == names and x.is_flag for _, x in OPTIONS if {*names} & {*x.opts})


def test_every_command_with_a_result_has_json_and_uses_it() -> None:
    with_json = {path for path, option in OPTIONS if "--json" in option.opts}
    assert {*COMMANDS} - with_json == WITHOUT_RESULT
    ignoring = [
        path
        for path in with_json
        if inspect.getsource(inspect.unwrap(COMMANDS[path].callback)).count("as_json") < 2
    ]
    assert ignoring == []


def test_no_command_prints_json_past_the_terminal() -> None:
    """With --json, the output of `print` goes to standard error."""
    sources = Path(cli.__file__).parent.rglob("*.py")
    pattern = re.compile(r"\bprint\(\s*(as_json|json\.dumps)\(")
    assert [path.name for path in sources if pattern.search(path.read_text())] == ["app.py"]


def test_every_suggested_task_is_a_command() -> None:
    assert [line for line in suggestions.TASKS.values() if unknown_word(ROOT, line)] == []


@pytest.fixture(autouse=True)
def loaded_commands(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Build the tree of all commands once, and keep the tests away from any real pool."""
    monkeypatch.setattr(cli, "_all_commands", lambda: ROOT)
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setenv("VMPOOL_DATA", str(tmp_path))
    monkeypatch.delenv(cli.DEBUG_VARIABLE, raising=False)


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[object, str, str]:
    """Return the exit code, standard output and standard error of a command."""
    with pytest.raises(SystemExit) as end:
        cli.main([*words])
    printed = capsys.readouterr()
    return end.value.code, printed.out, printed.err


GUESSES: Final = {
    "vm destroy [VM...]": ("vm delete web", "vm rm web", "delete vm web", "undefine web", "rm web"),
    "vm reboot": ("vm restart web", "restart web", "vms reboot web", "vm rebot web"),
    "vm list": ("ps", "list --all", "get vms", "vms", "vm ls", "domain list", "list-vms"),
    "vm show": ("vm info web", "describe vm web", "vm status web", "inspect web", "dominfo web"),
    "vm start": ("start web", "qm start web", "vm boot web"),
    "vm poweroff": ("vm kill web",),
    "vm migrate VM --to HOST": ("vm move web host2", "migrate web host2"),
    "vm snapshot [VM...] NAME": ("snapshot create web one", "vm snapshot create web one"),
    "vm list --snapshots": ("snapshot list web", "vm snapshots web", "vm list-snapshots web"),
    "vm destroy SNAPSHOT": ("snapshot delete one", "vm snapshot delete web one"),
    "vm revert": ("vm rollback web one", "snapshot restore one", "vm snapshot-revert one"),
    "vm add-tag": ("vm tag web a", "vm label web a", "tag add web a", "vm set web --tags a"),
    "vm remove-tag": ("vm untag web a", "vm tag remove web a", "vm tag rm web a"),
    "vm eject-cd": ("vm eject web", "cd eject web", "vm cdrom eject web", "vm cd-eject web"),
    "vm add-disk": ("vm attach-disk web", "vm disk add web", "disk create 1G", "attach-disk web"),
    "vm detach-disk": ("vm remove-disk web 1", "disk detach web 1"),
    "vm add-nic": ("vm attach-interface web",),
    "vm add-pci": ("vm add-gpu web", "vm attach-pci web"),
    "pci list": ("gpu list", "pci ls"),
    "vm set VM --memory": ("vm resize web",),
    "vdi destroy": ("disk delete a", "vdi rm a", "volume rm a"),
    "vdi resize": ("disk resize a 1G", "vm resize-disk web 1G", "vdi grow a 1G"),
    "sr list": ("storage list", "sr ls", "get srs", "sr show nfs"),
    "sr forget": ("sr delete nfs", "sr detach nfs"),
    "host list": ("get nodes", "hosts", "node ls", "hosts list"),
    "host evacuate": ("node drain a", "drain a", "host maintenance a"),
    "host shutdown": ("host poweroff a", "host stop a"),
    "host disable": ("host cordon a",),
    "host remove": ("host delete a", "host destroy a"),
    "pool show": ("pool info", "cluster status", "pool status"),
    "ha status": ("ha show",),
    "backup run": ("backup create web", "vm backup web"),
    "backup destroy": ("backup delete web",),
    "user create": ("user add anna",),
    "user destroy": ("user remove anna", "user delete anna"),
    "group destroy": ("group delete web",),
    "group add-vm": ("group add web web1",),
    "token revoke": ("token delete ci",),
    "events": ("get events", "event list"),
    "--help": ("login https://pool", "connect https://pool"),
}


@pytest.mark.parametrize("meant", GUESSES)
def test_a_wrong_guess_names_the_right_command_first(
    meant: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(typer.main, "get_command", lambda _: ROOT)
    monkeypatch.setattr(cli, "app_for", lambda _: typer.Typer())
    for guess in GUESSES[meant]:
        code, _, error = run(capsys, *guess.split())
        assert code == 2, guess
        assert f":\n  vmpool {meant}" in error, f"{guess}: {error}"


def test_a_verb_that_is_taken_for_a_name_gets_a_suggestion() -> None:
    assert "vm list --snapshots" in cli._advice_on_misreading(["vm", "snapshot", "list", "web"])
    assert cli._advice_on_misreading(["vm", "start", "image"]) == ""


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        ("vm copy web new --storage nfs", "use --sr"),
        ("vdi migrate disk --to nfs", "use --sr"),
        ("vm migrate web --node b", "use --to"),
        ("vm migrate web b", "Usage: vmpool vm migrate VM --to HOST ["),
        ("vm start web --host b", "use --on"),
        ("vm create web --cpus 2 --ram 1G", "use --vcpus; unknown option --ram: use --memory"),
        ("vm list -o json", "use --json"),
        ("vm destroy web --force", "use --yes"),
        ("vm list --server x", "global option"),
        ("--json vm list", "put --json after the command"),
        ("user add anna --role admin", "|pool-admin "),
        ("task frobnicate", "list, queue, cancel"),
    ],
)
def test_a_wrong_option_names_the_right_one(
    guess: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, error = run(capsys, *guess.split())
    assert code == 2
    assert advice in error


@pytest.mark.parametrize(
    ("line", "kind", "expected"),
    [
        ("vm delete web", "usage", 2),
        ("vm start", "usage", 2),
        ("consumer create ../billing", "usage", 2),
        ("vm list --colour", "usage", 2),
        ("vm list --templates --snapshots", "usage", 2),
        ("vm protect web --priority x", "usage", 2),
        ("vm list", "unreachable", 3),
        ("vm reset web", "failed", 1),  # Without --yes, the pool is not even contacted.
    ],
)
def test_with_json_an_error_is_json(
    line: str, kind: str, expected: int, capsys: pytest.CaptureFixture[str]
) -> None:
    code, printed, text = run(capsys, *NOWHERE, *line.split(), "--json")
    error = json.loads(printed)["error"]
    assert (code, error["kind"]) == (expected, kind)
    assert text.split() == f"vmpool: {error['message']}".split()


@pytest.mark.parametrize(
    ("failure", "kind"),
    [
        (None, ""),
        (ApiError(["HOST_OFFLINE", "b"]), "api"),
        (Interrupted("the task continues"), "interrupted"),
        (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), "failed"),
    ],
)
def test_with_json_standard_output_is_one_document(
    failure: BaseException | None,
    kind: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def command(_words: list[str]) -> int:
        Terminal().print_text("text from a helper")
        for name in ("web", "db"):
            Terminal(is_json=True).print_json({"name": name})
        if failure:
            raise failure
        return 0

    monkeypatch.setattr(cli, "_run", command)
    code, printed, _ = run(capsys, "vm", "start", "--json")
    document = json.loads(printed)
    assert (document["results"] if failure else document) == [{"name": "web"}, {"name": "db"}]
    assert (document["error"]["kind"] if code else "") == kind


def test_with_json_a_totp_secret_stays_out_of_standard_error(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Scripts capture standard output, and send standard error to a log."""
    client = Mock(call_with_password=lambda _: {"secret": "ABCD", "uri": "otpauth:ABCD"})
    monkeypatch.setattr(totp, "pool_session", lambda _: nullcontext(client))
    monkeypatch.setattr(totp, "_confirm_enrolment", lambda _: ["EFGH"])
    code, printed, logged = run(capsys, "totp", "enrol", "--json")
    assert (code, json.loads(printed.splitlines()[0])["secret"]) == (0, "ABCD")
    assert not re.search("ABCD|EFGH", logged)


def test_with_json_a_scrub_lists_its_problems(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    Store(tmp_path).initialize()
    code, printed, _ = run(capsys, "backup", "scrub", "web", "--from", str(tmp_path), "--json")
    (report,) = json.loads(printed)["results"]
    assert (code, report["intact"]) == (1, False)
    assert "web" in report["problems"][0]
