"""Pins the strings that read like prose, but that are identifiers.

Each such string is a constant or an enum directly below one of the comments in `FROZEN`, which says
why it cannot change. No decision reads any other text, so all other messages can be reworded.

See docs/design/api.md#data-not-text.
"""

import ast
import re
from collections.abc import Iterator
from typing import Final

import pytest

from pool_master.core.explain.reason_types import Topic
from pool_master.core.vm.templates import TEMPLATES
from shared.xenapi.totp import LoginRefusal
from tests.source_files import PRODUCT, ROOT, python_files

FROZEN: Final = {
    "# Seed of derived IDs: do not reword.": (
        *("control domain", "control domain metrics", "without memory", "Scheduled snapshots"),
        *("failover {}", "failover task", "update to {}", "replica in {}", "scan {}"),
        *("until {}", " since {}", "failover forecast {:.6f} {:.6f}", "cleanup"),
        *("consumer secret", "membership", "{}/replica", "UEFI variables"),
    ),
    "# Key of stored data: do not reword.": (
        # Codes in `blocked_operations`.
        *("SITE_REPLICA", "SITE_HANDOVER", "CONVERSION", "VMWARE_COPY", "VMWARE_ROLLBACK"),
        # Values of `Downtime.cause`.
        *("blocked", "delayed", "disk locked", "host unreachable", "in progress", "internal error"),
        *("many hosts failed", "needs", "no host", "no live host", "operation hangs", "paused"),
        *("restarts held", "start failed", "start order", "suspended", "unknown"),
        *("return", "return no host", "return failed", "return waits"),
        *("storage lost, busy", "storage lost, delay", "storage lost, restarts disabled"),
        *("storage lost everywhere", "storage lost, no host", "storage lost, not fenceable"),
        # The directory of the storage heartbeat in an SR, and its object in Ceph.
        *(".vmpool-hosts", "vmpool-hosts"),
        # The generation and the marks in an SR, and the block that a mark causes.
        *("vmpool-generation", ".vmpool-mark.", "vmpool.generation.", "vmpool.mark."),
        *("SR generation", "import", "departure", "DEPARTED:"),
        # The start of the content ID that shows a disk to be unchanged during its conversion.
        "cccccccc-cccc",
        # The assumptions of a stored failover forecast.
        *("masters", "degraded-masters", "degraded-hosts", "unresponsive-hosts", "fence-devices"),
        *("disk-locks", "storage-on-machine", "external-storage", "boot-time", "ready-port"),
        *("stalled-replication", "data-loss", "switch-outage", "power-failure", "no-operator"),
        "speed",
        # Keys in the agent's command journal.
        *("leased_boot_id", "log_mark", "no_watchdog", "thaw_refused"),
        # The purpose in the signatures of the marks that hosts store.
        "log mark",
        # The mark in a LUN's multipath configuration.
        "# vmpool-added-wwid",
        # The list of what an export lacks, and its entry for a CD.
        *("vmpool_omitted", "medium"),
        # The subdirectory of an SR with TPM state, and the target of state that leaves its SR.
        *("tpm", "host"),
    ),
    "# Format of backups: do not reword.": ("vm.backups", "vmpool repository {vm} {password}"),
    "# Value that guests see: do not reword.": ("vmpool-disk-{}",),
}


def marked_strings(source: str, marker: str) -> Iterator[str]:
    """Yield the string values of the constants and enums that directly follow `marker`."""
    lines = source.splitlines()
    for node in ast.parse(source).body:
        if lines[node.lineno - 2] != marker:
            continue
        for statement in node.body if isinstance(node, ast.ClassDef) else [node]:
            if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value:
                yield ast.literal_eval(statement.value)


def product_sources() -> Iterator[str]:
    return (path.read_text(encoding="utf-8") for path in python_files(*PRODUCT))


def web_ui_source() -> str:
    paths = sorted((ROOT / "ui/src").rglob("*.ts*"))
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


@pytest.mark.parametrize("marker", FROZEN)
def test_frozen_strings_are_unchanged(marker: str) -> None:
    sources = (source for source in product_sources() if marker in source)
    found = (text for source in sources for text in marked_strings(source, marker))
    assert sorted(found) == sorted(FROZEN[marker])


def test_no_string_is_frozen_for_another_reason() -> None:
    lines = (line for source in product_sources() for line in source.splitlines())
    assert {line for line in lines if "do not reword" in line.lower()} <= FROZEN.keys()


def test_default_templates_keep_their_names() -> None:
    """Scripts select a template by its name, from which its UUID is also derived."""
    assert {blueprint.name for blueprint in TEMPLATES} >= {
        *("Other install media", "Other install media, UEFI"),
        *("Windows 11 or Server", "Debian direct-kernel", "Small guest"),
    }


def test_web_ui_finds_the_default_template_by_its_name() -> None:
    assert web_ui_source().count('"Other install media"') == 1


def test_web_ui_knows_the_codes_of_refused_logins() -> None:
    (codes,) = re.findall(r"const LOGIN_REFUSALS = \[(.*?)\]", web_ui_source(), re.DOTALL)
    assert re.findall(r"\w+", codes) == [*LoginRefusal]


def test_web_ui_does_not_recognise_working_snapshots_by_name() -> None:
    assert not re.search("backup for store|for the replica in pool", web_ui_source())


def test_web_ui_selects_reasons_by_topic() -> None:
    selections = re.findall(r"\btopics=\{\[(.*?)\]\}", web_ui_source(), re.DOTALL)
    topics = {topic for each in selections for topic in re.findall(r'["`]([\w ]+)["`:]', each)}
    assert topics == {topic.value for topic in Topic}
