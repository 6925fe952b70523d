"""Pins the strings that read like prose but are stored, or compared by other versions of vmpool.

Each such string is a constant or an enum directly below the comment `MARKER`. Changing one breaks
the replay of old event logs, a rolling update, or replication to a pool that runs an older version.
All other messages can be reworded without changing behaviour.

A sentence that carries state has one decoder, and all other code decides on the decoder's result.
`ONLY_IN` names the files that may refer to the constants of such sentences.
"""

import ast
import re
from collections.abc import Iterator
from typing import Final

import pytest

from pool_master.core.explain.reason_types import Topic
from pool_master.core.vm.templates import TEMPLATES
from tests.test_house_rules import PRODUCT, ROOT, python_files

MARKER: Final = "# Stored format: do not reword."
FROZEN: Final = (
    # Names of working snapshots and of test VMs. The master infers `VM.job` from them.
    *("backup for store ", "for the replica in pool "),
    *(", which is being made", ", which is being deleted"),
    " (test failover)",
    # The name of a base image, as in XenAPI.
    "base copy",
    # Prefixes of entries in `blocked_operations`.
    *("a replica: ", "it moves to pool "),
    # Separators in the resume point that the recovery site stores for each disk.
    *(" until ", " since "),
    # Parts of `VmRestartScheduled.reason`.
    "it crashed soon after its boot, so its restarts are delayed",
    *("it crashed", "its guest stops so often that its restarts are rate-limited"),
    "; no host can start it yet: ",
    "the free memory is reserved for protected VMs, in case another host fails",
    # Parts of `HostDeclaredDead.evidence` and `VmHalted.reason`, which the timeline of a failover
    # reads.
    *("no lease for", "{} lost power or was restarted", "it stopped while {} was unreachable"),
    "its host could not reach the pool, and stopped it by self-fencing",
    # Values of `Downtime.cause`.
    *("blocked", "delayed", "disk locked", "host unreachable", "in progress", "internal error"),
    *("many hosts failed", "needs", "no host", "no live host", "operation hangs", "paused"),
    *("restarts held", "start failed", "start order", "suspended", "unknown"),
    *("return", "return no host", "return failed", "return waits"),
    # The end of `about` in an alert about an internal error.
    " of {}",
    # Inputs of derived IDs.
    *("control domain", "control domain metrics", "without memory", "Scheduled snapshots"),
    *("failover {}", "failover task", "update to {}", "replica in {}", "scan {}"),
    *("until {}", " since {}", "failover forecast {:.6f} {:.6f}"),
    # Keys in the agent's command journal.
    *("leased_boot_id", "no_watchdog"),
    # Responses that clients recognise.
    "wrong user or password",
    "a one-time code is required: append the code from your authenticator app to the password",
    "this pool requires a second factor: enrol with `vmpool totp enrol` or in the web UI",
    *("unresponsive", "recovering", ", failover in {} s", "unknown host"),
    "vmpool lets only guests arrive",
)
# The web UI's copies, as they appear in its source code.
IN_WEB_UI: Final = (
    '"wrong user or password"',
    '"a one-time code is required"',
    '"this pool requires a second factor"',
    r"/, failover in \d+ s",
    '"Other install media"',
)
# Public constants of sentences that have a decoder, with the files that define, write or decode
# them. The constants of the other decoders are private to their modules.
ONLY_IN: Final = {
    "TEST_FAILOVER_SUFFIX": {"vm_keys.py", "test_failover.py", "state_keys.py"},
    "RATE_LIMITED": {"guest_limits.py", "crashes.py", "restart.py"},
    "HELD_BACK": {"restart.py", "restarts.py", "reasons.py"},
    "WRONG_PASSWORD": {"totp.py", "accounts.py"},
    "CODE_REQUIRED": {"totp.py", "accounts.py"},
    "ENROLMENT_REQUIRED": {"totp.py", "accounts.py", "sessions.py"},
}


def marked_strings(source: str) -> Iterator[str]:
    """Yield the string values of the constants and enums that directly follow `MARKER`."""
    lines = source.splitlines()
    for node in ast.parse(source).body:
        if lines[node.lineno - 2] != MARKER:
            continue
        for statement in node.body if isinstance(node, ast.ClassDef) else [node]:
            if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value:
                yield ast.literal_eval(statement.value)


def product_sources() -> Iterator[str]:
    return (path.read_text(encoding="utf-8") for path in python_files(*PRODUCT))


def web_ui_source() -> str:
    paths = sorted((ROOT / "ui/src").rglob("*.ts*"))
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


def test_frozen_strings_are_unchanged() -> None:
    sources = (source for source in product_sources() if MARKER in source)
    assert sorted(text for source in sources for text in marked_strings(source)) == sorted(FROZEN)


def test_only_writers_and_decoders_use_the_stored_sentences() -> None:
    sources = [(path.name, path.read_text(encoding="utf-8")) for path in python_files(*PRODUCT)]
    users = {
        constant: {
            name
            for name, source in sources
            if constant in source and re.search(rf"(?<![.\w]){constant}\b", source)
        }
        for constant in ONLY_IN
    }
    assert users == ONLY_IN


def test_default_templates_keep_their_names() -> None:
    """Scripts select a template by its name, from which its UUID is also derived."""
    assert {blueprint.name for blueprint in TEMPLATES} >= {
        *("Other install media", "Other install media, UEFI"),
        *("Windows 11 or Server", "Debian direct-kernel", "Small guest"),
    }


@pytest.mark.parametrize("text", IN_WEB_UI)
def test_web_ui_reads_the_frozen_string_in_one_place(text: str) -> None:
    assert web_ui_source().count(text) == 1


def test_web_ui_does_not_recognise_working_snapshots_by_name() -> None:
    assert not re.search("backup for store|for the replica in pool", web_ui_source())


def test_web_ui_selects_reasons_by_topic() -> None:
    selections = re.findall(r"\btopics=\{\[(.*?)\]\}", web_ui_source(), re.DOTALL)
    topics = {topic for each in selections for topic in re.findall(r'["`]([\w ]+)["`:]', each)}
    assert topics == {topic.value for topic in Topic}
