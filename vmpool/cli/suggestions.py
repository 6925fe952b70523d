"""Names the right command or option for a command line that is wrong.

Users guess commands from virsh, Proxmox, docker and kubectl. A guess is split into words, and each
word stands for itself, its singular and its synonyms. A command matches if the guess has all its
words, in any order. New commands are therefore found without an entry here. A suggestion is only
printed, and never run.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final

SUGGESTIONS_MAX: Final = 3
WORDS_MAX: Final = 8
# The words that guesses such as "start web", "drain host1" and "nodes" leave out.
OFTEN_OMITTED: Final = {"vm", "host", "list"}
TYPO_SIMILARITY_MIN: Final = 0.7
# Other products' words, each with the words of vmpool that they may mean, best first.
_SYNONYMS: Final = {
    "domain guest instance machine virtualmachine qm container pod": "vm",
    "node server hypervisor": "host",
    "storage datastore repository": "sr",
    "disk vdi volume vol drive": "disk",
    "image": "disk template",
    "net": "network",
    "firewall acl": "security-group",
    "interface vif iface": "nic",
    "gpu hostdev hostpci nodedev": "pci",
    "cdrom dvd iso media": "cd",
    "snap checkpoint": "snapshot",
    "label": "tag",
    "cluster datacenter": "pool",
    "account": "user",
    "job": "task",
    "alarm message": "alert",
    "leader": "master",
    "ldap ad": "directory",
    "2fa mfa otp": "totp",
    "event history": "events audit",
    "log": "events",
    "remove": "detach forget destroy revoke dismiss",
    "delete del rm destroy undefine drop erase purge unregister unset": (
        "destroy remove forget revoke dismiss detach"
    ),
    "detach unplug eject leave": "detach eject remove forget",
    "create add new define make attach assign take": "create add",
    "list ls ps": "list",
    "get": "list show",
    "show info inspect describe detail view dominfo status state domstate health": "show status list",
    "set edit modify change config configure update patch": "set",
    "config": "show",
    "restart": "reboot",
    "boot run launch on": "start",
    "halt down off": "stop shutdown",
    "kill": "poweroff cancel",
    "abort stop": "cancel",
    "stop poweroff": "shutdown",
    "save managedsave hibernate": "suspend",
    "move mv relocate": "migrate",
    "rollback restore": "revert",
    "duplicate cp": "clone copy",
    "grow extend expand enlarge": "resize",
    "drain maintenance": "evacuate",
    "cordon off stop": "disable",
    "uncordon undrain unmaintenance on start": "enable",
    "ssh terminal serial vnc shell exec": "console",
    "upgrade": "update",
    "refresh rescan": "scan",
    "upload": "import",
    "download": "export",
    "password": "passwd",
    "ack acknowledge clear": "dismiss",
    "mute": "silence",
    "stats metric": "top",
    "ram mem setmem": "memory",
    "cpu vcpu core setvcpus": "vcpus",
    "enroll": "enrol",
}
SYNONYMS: Final = {
    word: [x for words, meant in _SYNONYMS.items() if word in words.split() for x in meant.split()]
    for word in " ".join(_SYNONYMS).split()
}
# Tasks whose command has other words than the task.
TASKS: Final = {
    "snapshot create": "vm snapshot",
    "vm snapshot create": "vm snapshot",
    "snapshot list": "vm list --snapshots",
    "vm snapshot list": "vm list --snapshots",
    "vm snapshots": "vm list --snapshots",
    "snapshot destroy": "vm destroy SNAPSHOT --disks",
    "vm snapshot destroy": "vm destroy SNAPSHOT --disks",
    "snapshot revert": "vm revert",
    "vm snapshot revert": "vm revert",
    "template list": "vm list --templates",
    "vm template list": "vm list --templates",
    "vm templates": "vm list --templates",
    "vm template": "vm-param-set uuid=VM is-a-template=true",
    "template create": "vm-param-set uuid=VM is-a-template=true",
    "template clone": "vm clone",
    "vm tag": "vm add-tag",
    "vm tag set": "vm add-tag",
    "vm untag": "vm remove-tag",
    "vm tag list": "vm show",
    "vm ip": "vm list",
    "vm eject": "vm eject-cd",
    "cd import": "vdi import",
    "cd list": "cd-list",
    "vm cd insert": "vm-cd-insert vm=VM cd-name=ISO",
    "vm cd add": "vm-cd-add vm=VM cd-name=ISO device=3",
    "vm resize": "vm set VM --memory SIZE --vcpus N",
    "vm scale": "vm set VM --memory SIZE --vcpus N",
    "vm autostart": "vm set VM --autostart",
    "vm disk resize": "vdi resize",
    "vm disk migrate": "vdi migrate",
    "vm disk list": "vm show",
    "vm disks": "vm show",
    "vm nic list": "vm show",
    "disk create": "vm add-disk",
    "disk detach": "vm detach-disk",
    "vm network add": "vm add-nic",
    "vm top": "top",
    "vm log": "vm console VM --log",
    "vm events": "events --vm VM",
    "vm backup": "backup run --vm VM",
    "vm restore": "backup restore",
    "backup create": "backup run",
    "backup start": "backup run",
    "ha add": "vm protect",
    "ha protect": "vm protect",
    "vm ha": "vm protect",
    "vm unprotect": "vm protect VM --priority off",
    "pool list": "pool show",
    "pool host": "host list",
    "host maintenance exit": "host enable",
    "replication list": "vm restore-points",
    "passwd": "user passwd",
    "host join": "pool join",
    "events list": "events",
    "events tail": "events --follow",
    "version": "--version",
    "help": "--help",
    "login": "--help",
    "connect": "--help",
}
# Other products' options, each with the options of vmpool that they may mean, best first.
_OPTION_SYNONYMS: Final = {
    "--storage --datastore --pool --to --target --dest --destination": "--sr",
    "--host --node --target --dest --destination --to --on": "--to --on --host",
    "--cpus --cpu --cores --vcpu -c": "--vcpus",
    "--ram --mem -m": "--memory",
    "--size --disk-size": "--disk",
    "--net --bridge --nic": "--network",
    "--cdrom --cd": "--iso",
    "--output -o --format --output-format": "--json",
    "--force -f --hard --now --kill --confirm": "--force --yes",
    "--label --tags --selector -l -t": "--tag",
    "--status --running --halted --stopped": "--state",
    "--purge --remove-all-storage --volumes": "--disks",
    "--watch -w": "--follow",
    "--async --detach -d": "--no-wait",
}


def explain_usage_error(root: Any, words: Sequence[str], error: Any) -> str:
    """Return the message for an error of typer's parser, with the command line to use instead.

    Args:
        root: The typer group with all commands.
        words: The command line, without global options.
    """
    depth = len(error.ctx.command_path.split()) - 1 if getattr(error, "ctx", None) else len(words)
    command, known = _resolve(root, words[:depth])
    path, option = " ".join(words[:known]), getattr(error, "option_name", "")
    is_group = hasattr(command, "commands")
    message = str(error.format_message()).rstrip(".")
    advice = advice_on(root, words)
    if hasattr(error, "possibilities"):  # The option is unknown.
        # The parser stops at the first unknown option, and the next attempt would fail at another.
        valid = {name for x in command.params for name in (*x.opts, *x.secondary_opts)}
        later = [] if is_group else [x.partition("=")[0] for x in words if re.match("--[a-z]", x)]
        unknown = dict.fromkeys([option, *(x for x in later if x not in valid)])
        message = "; ".join(_explain_option(root, command, name) for name in unknown)
        advice = "" if suggest_option(command, option) else advice
    elif is_group and known < len(words):
        message = f"unknown command {' '.join(words[: known + 1])!r}"
    if not is_group:
        return f"{message}.\nUsage: {synopsis(path, command)}{advice}"
    names = [name for name, each in command.commands.items() if not each.hidden]
    listing = f"\nThe commands of `{f'vmpool {path}'.strip()}` are: {', '.join(names)}"
    return f"{message}.{advice or listing}"


def _explain_option(root: Any, command: Any, option: str) -> str:
    if meant := suggest_option(command, option):
        return f"unknown option {option}: use {meant}"
    if option == "--json" and hasattr(command, "commands"):
        return "put --json after the command"
    if any(option in each.opts for each in root.params):
        return f"{option} is a global option: put it before the command"
    return f"unknown option {option}"


def advice_on(root: Any, words: Sequence[str], *, heading: str = "Did you mean:") -> str:
    """Return further lines for an error message, with the commands that `words` may mean, or ""."""
    lines = suggest_commands(commands_of(root), words, _resolve(root, words)[1])
    return "\n  ".join([f"\n{heading}", *lines]) if lines else ""


def is_unknown_xe_verb(words: Sequence[str]) -> bool:
    """Return whether a hyphenated command, such as `list-vms`, was not meant as one of xe."""
    from vmpool.cli.xe.command import verbs

    return bool(words) and words[0] not in {"help", *verbs()} and not any("=" in x for x in words)


def _resolve(root: Any, words: Sequence[str]) -> tuple[Any, int]:
    """Return the command or group that the first words name, and the number of those words."""
    command, known = root, 0
    while known < len(words) and words[known] in getattr(command, "commands", ()):
        command, known = command.commands[words[known]], known + 1
    return command, known


def commands_of(group: Any, path: str = "") -> dict[str, Any]:
    """Return the visible commands below a typer group, by their path such as "vm start"."""
    found: dict[str, Any] = {}
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            found |= commands_of(command, f"{path}{name} ")
        elif not command.hidden:
            found[path + name] = command
    return found


def synopsis(path: str, command: Any) -> str:
    """Return a command's line with all arguments and options, the optional ones in brackets."""
    parts = []
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            text = (parameter.metavar or parameter.name.upper()).replace("[", "").replace("]", "")
        elif parameter.hidden:
            continue
        else:
            choices = getattr(parameter.type, "choices", ()) if parameter.required else ()
            value = "|".join(choices) or parameter.metavar or parameter.name.upper()
            text = parameter.opts[0] + ("" if parameter.is_flag else f" {value}")
        parts.append(text if parameter.required else f"[{text}]")
    return " ".join(["vmpool", path, *parts])


def suggest_commands(commands: Mapping[str, Any], words: Sequence[str], known: int) -> list[str]:
    """Return the command lines that a guess may mean, best first.

    Args:
        commands: The result of `commands_of`.
        words: The guess, without global options.
        known: The number of leading words that vmpool has recognized as a group or a command. A
            suggestion must explain a word beyond these.
    """
    lines = {path: path for path in commands} | TASKS
    needs = {name: _split(name.replace("vdi", "disk").split()) for name in lines}
    vocabulary = {*SYNONYMS, *(word for each in needs.values() for word in each)}
    known_count, name_count = len(_split(words[:known])), len(_split(words[: known + 1]))
    is_command = " ".join(words[:known]) in commands
    guess = [
        _meanings(word, vocabulary, may_be_typo=not is_command and known_count <= at < name_count)
        for at, word in enumerate(_split(words)[:WORDS_MAX])
    ]
    scores = {}
    for name, needed in needs.items():
        matches, missing = _match(needed, guess, optional={"vm"} if known else OFTEN_OMITTED)
        explained = len(matches) if is_command else max(matches, default=-1) + 1
        # `host poweroff` must not lead to `vm poweroff`.
        if explained > known_count and (0 in matches or not known):
            # The first pair selects the candidates, and the second one orders them.
            scores[name] = (min(matches) > 0, -len(matches)), (sum(matches.values()), missing)
    top = min((fit for fit, _ in scores.values()), default=None)
    best = [name for name, (fit, _) in scores.items() if fit == top]
    found = dict.fromkeys(lines[name] for name in sorted(best, key=scores.__getitem__))
    return [
        synopsis(line, commands[line]) if line in commands else f"vmpool {line}" for line in found
    ][:SUGGESTIONS_MAX]


def suggest_option(command: Any, option: str) -> str:
    """Return the option of a command that an unknown option may mean, or ""."""
    options = [name for each in command.params for name in each.opts if name.startswith("--")]
    synonyms = (x for key, x in _OPTION_SYNONYMS.items() if option in key.split())
    candidates = [*" ".join(synonyms).split(), *get_close_matches(option, options, cutoff=0.8)]
    return next((name for name in candidates if name in options), "")


def is_command_word(word: str) -> bool:
    """Return whether an argument looks like a word of a command, as in `vm snapshot list`."""
    return any(form in SYNONYMS or form == "tag" for form in _forms("".join(_split([word])[:1])))


def _split(words: Sequence[str]) -> list[str]:
    """Return the lower-case parts of hyphenated words and options, without the values after "="."""
    return [x for word in words for x in re.split("[-_]", word.partition("=")[0].lower()) if x]


def _forms(word: str) -> Iterator[str]:
    yield word
    yield word.removesuffix("s")


def _meanings(word: str, vocabulary: set[str], *, may_be_typo: bool) -> list[str]:
    """Return the words of vmpool that a word may mean, best first."""
    forms = [form for form in _forms(word) if form in vocabulary]
    if not forms and may_be_typo:
        forms = get_close_matches(word, sorted(vocabulary), n=2, cutoff=TYPO_SIMILARITY_MIN)
    return [*forms, *(meant for form in forms for meant in SYNONYMS.get(form, ()))]


def _match(
    needed: list[str], guess: list[list[str]], *, optional: set[str]
) -> tuple[dict[int, int], int]:
    """Find each word of a command among the meanings of a guess's words.

    Returns:
        The rank of the meaning by position in the guess, which is empty if a word is missing that
        is not `optional`; and the number of missing words.
    """
    matches: dict[int, int] = {}
    for word in needed:
        at = next((at for at, x in enumerate(guess) if word in x and at not in matches), None)
        if at is not None:
            matches[at] = guess[at].index(word)
        elif word not in optional:
            return {}, 0
    return matches, len(needed) - len(matches)
