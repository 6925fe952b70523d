"""Project rules that linters do not check.

They cover function length, deterministic cores, __init__ files, golden events, imports of test
modules, admission control on every port, the sandboxing of untrusted files, and the backup engine's
typed API calls.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from pool_master.core.api.classes import CLASSES
from pool_master.core.log.events import EVENT_TYPES
from pool_master.core.schema.ignored_values import IGNORED, USED_PLATFORM_KEYS
from shared.alerts.catalog import ALERT_TYPES
from tests.golden.write import path_of
from tests.source_files import PACKAGES, PRODUCT, ROOT, name_of, python_files, text_files

FUNCTION_LINES_MAX: Final = 50
LINE_COLUMNS_MAX: Final = 125  # the same as ruff's max-line-length

# Matches paths that exist only on a developer's own machine.
FORBIDDEN: Final = re.compile(
    r"/(?:home|Users|work)(?<![\w.]/home)(?<![\w.]/Users)(?<![\w.]/work)/\w"
)
BARE_TODO: Final = re.compile(r"#\s*(?:TODO|FIXME|XXX)\b", re.IGNORECASE)
LONG_STRING: Final = re.compile(r'""".*?"""', re.DOTALL)
# Matches a `def` and the following lines that are indented further or close its brackets. This is
# exact for formatted code, and faster than parsing.
FUNCTION: Final = re.compile(r"^( *)(?:async )?def (\w+).*\n(?:(?:\1[ )\]}].*)?\n)*", re.MULTILINE)
# A line that holds only a comment, or the continuation of a string literal from the line before.
PROSE_LINE: Final = re.compile(r"""\n *#|(?<=["'])\n *f?["'](?! *\n)""")
_SR_TYPE: Final = r"""(?:FILE|NFS|LVM\w*|RBD|ISO|"(?:file|nfs|lvm\w*|rbd|iso)")(?!\w)"""
# Matches a comparison of an SR's type with a name, and a test for a block device by its path.
SR_TYPE_TEST: Final = re.compile(
    r"""(?:(?:sr|storage|srs\[[\w.]+\])(?:\.type|\["type"\])|sr_type|kind\.name|get_type["(].*\))"""
    rf""" (?:[=!]=|in|not in) [(\[{{]?{_SR_TYPE}|startswith\("/dev/"\)"""
)
# For each pattern, the only files and packages in which it may occur.
DRIVER_KNOWLEDGE: Final = {
    # A decision on a driver.
    r"(?:is|is not|[=!]=|in|case) [(\[{]?SrDriver\.": ("shared/storage/sr_types.py",),
    # Ceph's names. A disk that is not a file or device has `network_access`.
    r"""\.RBD\b|\bRBD_|\.rbd\b|\brbd_|["'](?:rbd:?|ceph)["']|CephConfig""": (
        "shared/storage/drivers/ceph.py",
        "shared/storage/drivers/device_config.py",
        "shared/storage/sr_types.py",
        "host_agent/core/domains/errors.py",  # It recognizes QEMU's message about an image.
        "host_agent/core/domains/ceph_pools.py",
        "host_agent/shell/storage/ceph/",
        "host_agent/shell/storage/volumes.py",
    ),
    r"\b(?:File|Nfs|IsoLibrary|Lvm|Iscsi|Hba)Config\b": (
        "shared/storage/",
        "host_agent/shell/storage/lvm/",
    ),
}
# Matches an import statement that is relative or names the package `tests`.
TESTS_IMPORT: Final = re.compile(
    r"from (?:tests\b|\.)[\w.]* import (?:\([^)]*|.*)|import (?:[\w.]+, )*tests\..*"
)
TEST_MODULE: Final = re.compile(r"\btest_\w+")
SLEEP: Final = re.compile(r"\.(?:sleep|wait_for_timeout)\((?!0[,)])")
VIRTUAL_TIME_DECORATORS: Final = ("virtual", "in_world")
UNORDERED_CALLS: Final = ("set", "frozenset")
KEEPING_ORDER: Final = ("list", "tuple", "enumerate", "iter", "next", "zip", "map", "filter")


MARGIN: Final = " " * 99


def find_long_functions() -> dict[str, int]:
    """Return the line counts of the functions that are too long.

    Triple-quoted strings count as one line. Comments and the continuation lines of strings do not
    count.
    """
    functions: dict[str, int] = {}
    for path in python_files(*PACKAGES):
        for function in functions_in(path.read_text(encoding="utf-8")):
            code = re.sub(f'\n{MARGIN}"', "", function[0]).rstrip()
            length = code.count("\n") + 1 - len(PROSE_LINE.findall(code))
            if length > FUNCTION_LINES_MAX:
                functions[f"{name_of(path)}::{function[2]}"] = length
    return functions


def functions_in(text: str) -> Iterator[re.Match[str]]:
    """Return the functions that are not nested in another function."""
    return FUNCTION.finditer(LONG_STRING.sub(indented_placeholder, text))


def indented_placeholder(string: re.Match[str]) -> str:
    """Return a replacement for a multi-line string, with as many lines, indented by MARGIN."""
    return '"' + f'\n{MARGIN}"' * string[0].count("\n")


def test_no_function_grows_too_long() -> None:
    functions = find_long_functions()
    assert functions == {}, f"these functions have more than {FUNCTION_LINES_MAX} lines"


def test_no_line_of_the_web_ui_is_too_long() -> None:
    """The formatter does not wrap strings and comments. Only a data URL cannot be split."""
    found = [
        f"{name_of(path)}:{number}"
        for path in (*ROOT.glob("ui/src/**/*.ts*"), *ROOT.glob("ui/src/**/*.css"))
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if len(line) > LINE_COLUMNS_MAX and 'url("data:' not in line
    ]
    assert found == []


def test_the_web_ui_preloads_each_module_that_it_imports_later() -> None:
    """The master that has served the page may be down when the module is needed."""
    found = [
        f"{name_of(path)}:{number}"
        for path in ROOT.glob("ui/src/**/*.ts*")
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if re.search(r"(?<!typeof )\bimport\(", line)
        and not re.search(r"\b(lazy|registerPreload)\(", line)
    ]
    assert found == [], "use lazy() or registerPreload()"


def test_each_setting_has_a_title_in_the_web_ui() -> None:
    """The form for notifications has its own titles for the mail settings."""
    form = (ROOT / "ui/src/pool/general-settings.tsx").read_text(encoding="utf-8")
    declared = (ROOT / "ui/src/pool/declared.json").read_text(encoding="utf-8")
    keys = re.findall(r'"key": "([^"]+)"', declared)
    assert keys
    assert [key for key in keys if "mail" not in key and f'"{key}"' not in form] == []


def test_each_directory_of_unit_tests_mirrors_a_package() -> None:
    unit = ROOT / "tests/unit"
    directories = {path.parent.relative_to(unit) for path in python_files("tests/unit")}
    assert sorted(x for x in directories if not any((ROOT / x).glob("*.py")) and x.parts) == []


def imported_test_modules(text: str) -> list[str]:
    """Return the `test_*` modules that the code imports, also inside functions and strings."""
    return [name for found in TESTS_IMPORT.findall(text) for name in TEST_MODULE.findall(found)]


def test_no_module_imports_a_test_module() -> None:
    """Move the shared code to a support module, and a shared fixture to a conftest.py."""
    found = [
        f"{name_of(path)}: {module}"
        for path in python_files(*PACKAGES, "docs")
        if path != Path(__file__)
        for module in imported_test_modules(path.read_text(encoding="utf-8"))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_x import helper",
        "from tests.unit import named, test_x as x",
        "from tests import (\n    named,\n    test_x,\n)",
        "from .test_x import helper",
        "run('import sys, tests.test_x')",
    ],
)
def test_an_import_of_a_test_module_is_found(source: str) -> None:
    assert imported_test_modules(source) == ["test_x"]


def test_no_code_decides_on_the_name_of_an_sr_type() -> None:
    """A new type would silently take the wrong branch. Ask its `SrType` instead."""
    exempt = "vmpool/backup/file_restore/file_reader.py"  # It examines the devices of a guest.
    found = [
        f"{name_of(path)}: {test[0]}"
        for path in python_files("pool_master", "host_agent", "vmpool", "shared")
        if name_of(path) != exempt
        for test in SR_TYPE_TEST.finditer(path.read_text(encoding="utf-8"))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "attach.storage.type == ISO",
        "sr.type not in (FILE, NFS)",
        'srs[ref]["type"] == "iso"',
        'client.call("SR.get_type", sr) != "lvmohba"',
        'api(client).SR.get_type(sr) == "rbd"',
        'disk.source.startswith("/dev/")',
    ],
)
def test_a_decision_on_the_name_of_an_sr_type_is_recognized(source: str) -> None:
    assert SR_TYPE_TEST.search(source)


def test_only_the_catalog_spells_the_name_of_an_alert() -> None:
    """A misspelled or renamed alert would silently match nothing.

    See docs/design/monitoring.md#alerts.
    """
    # XenAPI has error codes with the same names.
    names = "|".join(x for x in ALERT_TYPES if x not in {"INTERNAL_ERROR", "UNSAFE_IMAGE"})
    literal = re.compile(rf"""["'`](?:{names})\b(?!`)""")
    products = python_files("pool_master", "host_agent", "vmpool", "shared")
    found = [
        f"{name_of(path)}: {name}"
        for path in (*products, *ROOT.glob("ui/src/**/*.ts*"))
        if name_of(path.with_suffix("")) not in {"shared/alerts/catalog", "ui/src/alerts/catalog"}
        for name in literal.findall(LONG_STRING.sub("", path.read_text(encoding="utf-8")))
    ]
    assert found == []


def test_only_a_driver_knows_its_sr_type() -> None:
    """Add a capability to `SrType`, or a property to `DeviceConfig`, instead of a branch."""
    found = [
        f"{name_of(path)}: {use[0]}"
        for path in python_files("pool_master", "host_agent", "vmpool", "shared")
        for code in [LONG_STRING.sub("", path.read_text(encoding="utf-8"))]
        for pattern, owners in DRIVER_KNOWLEDGE.items()
        if not name_of(path).startswith(owners)
        for use in re.finditer(pattern, code)
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "kind.driver is SrDriver.CEPH",
        "case SrDriver.LVM:",
        "access.protocol is NetworkProtocol.RBD",
        'source.startswith("rbd:")',
        "isinstance(storage.parsed, CephConfig)",
        "isinstance(storage.parsed, NfsConfig)",
    ],
)
def test_a_branch_on_a_driver_is_recognized(source: str) -> None:
    assert any(re.search(pattern, source) for pattern in DRIVER_KNOWLEDGE)


def is_unordered(node: ast.expr) -> bool:
    is_call = isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
    if is_call and isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in UNORDERED_CALLS
    return isinstance(node, ast.Set | ast.SetComp)


def set_iterations(tree: ast.Module) -> Iterator[int]:
    for node in ast.walk(tree):
        match node:
            case ast.For(iter=iterated) | ast.comprehension(iter=iterated) if is_unordered(
                iterated
            ):
                yield iterated.lineno
            case ast.Call(func=ast.Name(id=name), args=[first, *_]) if name in KEEPING_ORDER:
                if is_unordered(first):
                    yield first.lineno
            case ast.Starred(value=value) if is_unordered(value):
                yield value.lineno
            case _:
                pass


def test_no_core_iterates_over_a_set() -> None:
    """The iteration order of a set differs between masters and between restarts."""
    found = [
        f"{name_of(path)}:{line}"
        for path in python_files("pool_master/core", "host_agent/core")
        for line in set_iterations(ast.parse(path.read_text(encoding="utf-8")))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "for x in {1, 2}: pass",
        "[x for x in set(y)]",
        "list(frozenset(y))",
        "f(*{x for x in y})",
        "next(iter({1}))",
    ],
)
def test_iteration_over_a_set_is_found(source: str) -> None:
    assert list(set_iterations(ast.parse(source))) == [1]


def test_an_init_file_has_only_a_docstring() -> None:
    """Code there would run at each import of a module, and hide where a name is defined."""
    with_code = [
        name_of(path.parent)
        for path in python_files(*PACKAGES)
        if path.name == "__init__.py" and LONG_STRING.sub("", path.read_text("utf-8")).strip()
    ]
    # These call vmpool/name_collisions.py.
    assert with_code == ["vmpool", "vmpool/machine", "vmpool/validation"]


def test_there_are_no_todo_comments() -> None:
    found = [
        f"{name_of(path)}:{number}"
        for path in python_files(*PACKAGES)
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if BARE_TODO.search(line)
    ]
    assert found == []


def test_no_file_contains_a_path_of_a_developers_machine() -> None:
    found = [
        f"{name_of(path)}: {match[0]}"
        for path in text_files()
        if (match := FORBIDDEN.search(path.read_text(encoding="utf-8")))
    ]
    assert found == []


# The fields whose purpose is to store a client's data.
FOR_CLIENTS: Final = ("name_description", "user_version", "recommendations", "gui_config")
# Matches the literal or the constant with which code reads a key of VM.platform.
PLATFORM_KEY: Final = re.compile(
    r"(?:platform\.get\(|(?:platform_has|is_set_in_platform|_platform|_is_enabled|is_not_disabled)"
    r"""\([\w.]+, )(?:"([\w-]+)"|([A-Z][A-Z_0-9]+))"""
)


def test_every_field_that_a_client_can_set_is_used_or_is_listed_as_ignored() -> None:
    source = "".join(x.read_text("utf-8") for x in python_files("pool_master"))
    attributes = set(re.findall(r"(?<=[a-z\])])\.(\w+)\b(?![\"`])", LONG_STRING.sub("", source)))
    unused, documented = set(), set()
    for model in CLASSES:
        methods = {method.name for method in model.methods}
        for field in model.fields:
            name = f"{model.name}.{field.name}"
            if "stored only" in field.doc:
                documented.add(name)
            if f"set_{field.name}" in methods and field.path and field.name not in attributes:
                unused.add(name)
    assert {x for x in unused if not x.endswith(FOR_CLIENTS)} - IGNORED.keys() == set()
    assert documented == {x for x in IGNORED if not x.endswith(".other_config")}


def test_every_platform_key_that_is_read_is_listed_as_used() -> None:
    packages = ("pool_master", "host_agent", "shared")
    source = "".join(x.read_text("utf-8") for x in python_files(*packages))
    constants = dict(re.findall(r'^(\w+): Final = "(.*)"$', source, re.MULTILINE))
    keys = {literal or constants[name] for literal, name in PLATFORM_KEY.findall(source)}
    assert len(keys) > len(USED_PLATFORM_KEYS) // 2
    assert {key for key in keys if IGNORED["VM.platform"].has_key(key)} == set()


def test_every_event_has_a_golden_file() -> None:
    missing = [name for name in EVENT_TYPES if not path_of(name).exists()]
    assert missing == [], "run: python -m tests.golden.write"


# The functions and classes that open a listening port.
OPENERS: Final = (
    "create_server",
    "start_server",
    "TCPServer",
    "HTTPServer",
    "ThreadingHTTPServer",
    "start_http_server",
)
ADMISSION_CONTROL_MODULES: Final = ("shared/network/listener.py",)


def unprotected_listeners(tree: ast.Module) -> Iterator[int]:
    """Return the numbers of the lines that open a listening port, except on 127.0.0.1."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(args=[ast.Tuple(elts=[ast.Constant(value="127.0.0.1"), _])]):
                pass
            case (
                ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name))
                | ast.ClassDef(name=name)
            ) if name in OPENERS:
                yield node.lineno
            case _:
                pass


def test_no_subprocess_imports_from_the_current_directory() -> None:
    """Plain `python -m` and `-c` would import any user's `client.py` from there, as root."""
    starts = re.compile(r"""sys\.executable,\s*["']-[mc]["']""")
    found = [name_of(path) for path in python_files(*PRODUCT) if starts.search(path.read_text())]
    assert found == []


# These modules implement `spawn`, or run in another process than the agent.
FORKING_MODULES: Final = (
    "host_agent/shell/host_console/program.py",
    "host_agent/shell/lease/watchdog.py",
    "host_agent/shell/networks/neighbour.py",
    "shared/process/launcher_client.py",
    "shared/process/stuck_exit.py",
    "shared/untrusted/sandbox.py",
    "shared/process/supervision.py",
)
FORK: Final = re.compile(
    r"\bPopen[(,]|subprocess\.(run|call|check_)|create_subprocess_|(open|run)_process\b"
    r"|os\.(fork|system|popen|posix_spawn)"
)


def test_the_agent_starts_programs_only_through_its_launcher() -> None:
    """A fork of the agent would wait for every file that is open on a stalled SR.

    See docs/design/host-health.md#stalled-storage.
    """
    files = python_files("host_agent", "shared")
    found = [name_of(path) for path in files if FORK.search(path.read_text(encoding="utf-8"))]
    assert sorted(found) == sorted(FORKING_MODULES)


def test_every_port_has_admission_control() -> None:
    """Otherwise a flood of idle connections could crash a service or lock out its clients."""
    found = [
        f"{name_of(path)}:{line}"
        for path in python_files(*PRODUCT)
        if name_of(path) not in ADMISSION_CONTROL_MODULES
        for text in [path.read_text(encoding="utf-8")]
        if any(opener in text for opener in OPENERS)  # Parsing all files would take seconds.
        for line in unprotected_listeners(ast.parse(text))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source", ["asyncio.start_server(f)", "socket.create_server((host, 1))", "HTTPServer(a, B)"]
)
def test_a_port_without_admission_control_is_found(source: str) -> None:
    assert list(unprotected_listeners(ast.parse(source))) == [1]


# The client's functions that take the name of a method, or return a result without a type.
UNTYPED_CALLS: Final = (
    *("call", "call_with_password", "next_events", "set_other_config_key"),
    *("start_task", "run_task", "ensure_destroyed", "disk_vbds"),
)
# The modules of the backup engine that need `Any`, for something other than an API record.
MODULES_WITH_ANY: Final = {
    "vmpool/backup/file_restore/file_reader.py": "libguestfs has no types",
    "vmpool/backup/restore/verify.py": "RE2 has no types",
    "vmpool/backup/store/description.py": "the records in a backup come from any earlier build",
}


def names_in(source: str) -> set[str]:
    """Return the attributes that a module uses, and the names that it imports."""
    nodes = list(ast.walk(ast.parse(source)))
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return attributes | {node.name for node in nodes if isinstance(node, ast.alias)}


def test_a_query_that_can_crash_qemu_follows_the_abort_of_merges() -> None:
    """libvirt sends `query-named-block-nodes` for these names.

    See docs/design/storage.md#merges.
    """
    query = re.compile(
        r"_STATS_BLOCK|_ABORT_PIVOT|\.(getAllDomainStats|blockInfo|blockCopy|backupBegin"
        r"|blockRebase|blockCommit|snapshotCreateXML|checkpointCreateXML|migrateToURI3)\("
    )
    unsafe = [
        (name_of(path), found[0])
        for path in python_files(*PRODUCT)
        for function in re.split(r"\bdef ", path.read_text(encoding="utf-8"))
        if (found := query.search(function.partition("abort_merge")[0]))
    ]
    assert unsafe == []


def test_the_backup_engine_calls_the_api_only_through_typed_functions() -> None:
    """Use `api` or `task_api`, and pass records on with their types.

    See docs/design/backups.md#the-engine.
    """
    names = {name_of(x): names_in(x.read_text("utf-8")) for x in python_files("vmpool/backup")}
    assert [(path, x) for path, used in names.items() for x in UNTYPED_CALLS if x in used] == []
    assert {path for path, used in names.items() if "Any" in used} == MODULES_WITH_ANY.keys()


@pytest.mark.parametrize(
    "source",
    [
        'self.remote.call("VM.destroy", vm)',
        "partial(client.call, method)",
        "from vmpool.client.tasks import run_task as run",
    ],
)
def test_an_untyped_api_call_is_found(source: str) -> None:
    assert not names_in(source).isdisjoint(UNTYPED_CALLS)


# Parsers of untrusted files, each with the only modules that may call it. These modules limit its
# resources or sandbox it.
READERS: Final = (
    (r"tarfile\.open\((?!fileobj=io\.BytesIO|.*\"w:)", ("shared/untrusted/archives.py",)),
    (r"\bread_ovf\(", ("pool_master/shell/transfers/ovf_sandbox.py",)),
    (r"\bread_index\b(?![`\"])", ("pool_master/shell/transfers/xva_index.py",)),
    # Reads only the master's own archived log records.
    (r"zipfile\.ZipFile\(", ("pool_master/shell/archive/segments.py",)),
)
TOOLS: Final = re.compile(r"""[(\[]\s*(?:"qemu-(?:img|nbd|io|storage-daemon)"|QEMU_IMG),""")
# This module only checks that the tools are installed.
DOCTOR: Final = "vmpool/machine/doctor/examination.py"
# This script runs inside the sandbox for file restores.
CONVERTER: Final = "vmpool/importing/guest_converter.py"


def is_unsandboxed(name: str, text: str) -> bool:
    """Return whether a product module parses untrusted files without limits or a sandbox."""
    uses = re.sub(r"def \w+", "", text)
    if any(re.search(use, uses) and name not in allowed for use, allowed in READERS):
        return True
    return (
        bool(TOOLS.search(text))
        and "start_sandboxed" not in text
        and name not in {DOCTOR, CONVERTER}
    )


def test_untrusted_files_are_read_within_limits() -> None:
    """Otherwise a crafted file could exhaust memory or time, or make root open another file."""
    texts = {name_of(path): path.read_text(encoding="utf-8") for path in python_files(*PRODUCT)}
    assert [name for name, text in texts.items() if is_unsandboxed(name, text)] == []


@pytest.mark.parametrize(
    "source", ["tarfile.open(file)", "read_ovf(text)", 'subprocess.run(["qemu-img", "info", x])']
)
def test_a_reader_without_limits_is_found(source: str) -> None:
    assert is_unsandboxed("vmpool/cli/new.py", source)


def unexplained_sleeps(text: str) -> Iterator[int]:
    """Yield the lines that sleep in real time, outside a `while` loop and without a stated reason.

    A coroutine is known to run in real time only inside an asynchronous test without `@virtual`.
    """
    lines = text.split("\n")

    def search(node: ast.AST, names: tuple[str, ...]) -> Iterator[int]:
        if isinstance(node, ast.AsyncFunctionDef) and node.name.startswith("test_"):
            is_virtual = any(ast.unparse(x) in VIRTUAL_TIME_DECORATORS for x in node.decorator_list)
            names += () if is_virtual else ("asyncio.sleep", "anyio.sleep")
        if (
            isinstance(node, ast.Call)
            and SLEEP.search(lines[node.lineno - 1])
            and ast.unparse(node.func).endswith(names)
            and "# Fixed delay: " not in lines[node.lineno - 2]
        ):
            yield node.lineno
        if not isinstance(node, ast.While):
            for child in ast.iter_child_nodes(node):
                yield from search(child, names)

    if SLEEP.search(text):
        yield from search(ast.parse(text), ("time.sleep", ".wait_for_timeout"))


def test_no_test_sleeps_instead_of_waiting_for_a_condition() -> None:
    found = [
        f"{name_of(path)}:{line}"
        for path in python_files("tests")
        for line in unexplained_sleeps(path.read_text())
    ]
    assert found == [], "use `until` or `eventually`, or see CONTRIBUTING.md for fixed delays"


@pytest.mark.parametrize("source", ["time.sleep(1)", "async def test_it(): await anyio.sleep(1)"])
def test_a_fixed_sleep_is_found(source: str) -> None:
    assert [*unexplained_sleeps(source)] == [1]


def test_nothing_needs_a_function_that_portable_builds_of_python_lack() -> None:
    """They are built for glibc 2.17. `shared.process.descriptors` has replacements."""
    missing = re.compile(r"\b(os|signal)\.(pidfd_|memfd_create|copy_file_range|RWF_|P_PIDFD)")
    texts = {name_of(path): path.read_text(encoding="utf-8") for path in python_files(*PRODUCT)}
    assert [name for name, text in texts.items() if missing.search(text)] == []
