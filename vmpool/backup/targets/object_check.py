"""Checks that the objects of a restic repository exist, before new backups use them (I49).

An incremental image needs its bases. restic also skips the upload of all data that its index lists,
so even a full image can refer to a pack that a lifecycle rule or a storage fault has removed.

`restic check` compares the index with a listing of the packs and their sizes, and reads the
snapshots and their trees. It downloads no disk data. This module derives the affected snapshots
from its messages.

Safety:
- A failed check is never ignored. If it has found no damage, the run fails. If the affected
  snapshots are unknown, none may be a base.
- The index is rebuilt only if no pack is known to be lost. Without the index entries of a lost pack,
  restic cannot open the images that use it, so a forced restore would lose their intact data too.
"""

import re
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec

from vmpool.backup.errors import BackupError, TargetBusy
from vmpool.backup.targets.restic import (
    FAILED_DOWNLOAD,
    REASON_CHARACTERS_MAX,
    ResticFailed,
    Stalled,
    discard_cache,
    index_files,
    is_transient,
    open_restic,
    retry_while_locked,
    run_restic,
)
from vmpool.backup.targets.tags import ResticSnapshot

# Limits the command line and the output of `restic find`.
LOCATED_PACKS_MAX: Final = 1_000
REPAIR_ADVICE: Final = (
    "New backups can inherit the damage. First restore what you need from damaged backups with"
    " --force. Then delete the damaged packs that `restic check --read-data` names, and run"
    " `restic rebuild-index`"
)
_LOST_PACK: Final = re.compile(r"pack ([0-9a-f]{64}): (?:does not exist|unexpected file size)")
# The heading of the errors in one tree.
_TREE: Final = re.compile(r"error for tree ([0-9a-f]{8})")
_UNINDEXED: Final = re.compile(r"not found in (?:index|repository)")
_UNREADABLE_INDEX: Final = "error loading index"
# `restic find` mixes its JSON with text.
_FOUND_SNAPSHOT: Final = re.compile(r'"snapshot":"([0-9a-f]{64})"')


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectCheck:
    """The result of `check_objects`.

    Attributes:
        problem: A description of the damage that was found, or "".
        damaged: The IDs of the restic snapshots that need a lost or unreadable object.
        is_complete: Whether all other snapshots are known to have their objects.
    """

    problem: str = ""
    damaged: frozenset[str] = frozenset()
    is_complete: bool = True


@dataclass(slots=True)
class _Findings:
    """The errors of one `restic check`.

    Attributes:
        damage: The first message that proves damage, or "".
        packs: The IDs of the packs that are missing or have the wrong size.
        trees: For the short ID of each tree with an error, whether that error proves damage.
    """

    damage: str = ""
    packs: set[str] = field(default_factory=set)
    trees: dict[str, bool] = field(default_factory=dict)
    has_unreadable_index: bool = False
    has_unindexed_data: bool = False

    def add(self, message: str) -> None:
        """Record the next line of restic's standard error."""
        if tree := _TREE.match(message):
            self.trees[tree[1]] = self.trees.pop(tree[1], False)
            return
        if pack := _LOST_PACK.match(message):
            self.packs.add(pack[1])
        elif message.startswith(FAILED_DOWNLOAD) or is_transient(message):
            return
        elif self.trees:
            self.trees[next(reversed(self.trees))] = True
        self.damage = self.damage or message[:REASON_CHARACTERS_MAX]
        self.has_unreadable_index |= _UNREADABLE_INDEX in message
        self.has_unindexed_data |= _UNINDEXED.search(message) is not None


def check_objects(
    repository: str, lock: Callable[[], AbstractContextManager[object]]
) -> ObjectCheck:
    """Check a repository as a machine without a cache sees it, and rebuild a damaged index.

    `lock` excludes this machine's readers while the index is replaced, or raises TargetBusy.

    Raises:
        BackupError: The check has failed without evidence of damage, or the index stays unreadable.
    """
    findings = _inspect(repository)
    if not findings.damage:
        return ObjectCheck()
    if (findings.has_unreadable_index or findings.has_unindexed_data) and not findings.packs:
        with suppress(TargetBusy, ResticFailed), lock():
            run_restic(repository, "rebuild-index", waits=findings.has_unreadable_index)
            repaired, findings = findings.damage, _inspect(repository)
            if not findings.damage:
                text = f"the index of {repository} was damaged ({repaired}), and was rebuilt"
                return ObjectCheck(problem=f"{text}. Check the storage")
    problem = f"the repository {repository} is damaged ({findings.damage})"
    if findings.has_unreadable_index:
        raise BackupError(f"{problem}. No backup is readable until you run `restic rebuild-index`")
    users = _snapshots_with_packs(repository, findings.packs)
    trees = {tree for tree, is_damaged in findings.trees.items() if is_damaged}
    advice = REPAIR_ADVICE if findings.packs else "Run `vmpool backup scrub`"
    return ObjectCheck(
        problem=f"{problem}. {advice}",
        damaged=frozenset({*(users or ()), *_snapshots_with_trees(repository, trees)}),
        is_complete=users is not None and all(findings.trees.values()),
    )


def _inspect(repository: str) -> _Findings:
    """Run `restic check` with an emptied cache, and repeat it if a prune has disturbed it.

    Raises:
        BackupError: The check has stalled, or has failed without evidence of damage.
    """

    def list_metadata() -> set[str]:
        snapshots = run_restic(repository, "list", "snapshots", "--no-lock").split()
        return index_files(repository).union(snapshots)

    def attempt() -> _Findings:
        discard_cache(repository)
        findings, before = _Findings(), list_metadata()
        with open_restic(repository, "check", "--no-lock", "--with-cache") as restic:
            try:
                restic.read_output()
            except Stalled as error:
                # restic 0.14 retries the download of each lost tree for about a minute.
                if any(map(_LOST_PACK.match, restic.messages())):
                    raise BackupError(f"{repository} has lost packs. {REPAIR_ADVICE}") from error
                raise
            except ResticFailed:
                if not before <= list_metadata():
                    raise TargetBusy(f"{repository} was pruned during its check") from None
                for message in restic.messages():
                    findings.add(message)
                if not findings.damage:
                    raise
        return findings

    return retry_while_locked(repository, attempt)


def _snapshots_with_packs(repository: str, packs: Collection[str]) -> set[str] | None:
    """Return the IDs of the snapshots that have data in these packs, or None if that is unknown."""
    if not packs:
        return set()
    if len(packs) <= LOCATED_PACKS_MAX:
        # restic fails if a pack is truncated.
        with suppress(ResticFailed):
            found = run_restic(repository, "find", "--no-lock", "--pack", *sorted(packs))
            return {*_FOUND_SNAPSHOT.findall(found)}
    return None


def _snapshots_with_trees(repository: str, trees: Collection[str]) -> set[str]:
    """Return the IDs of the snapshots whose root tree has one of these short IDs.

    The snapshot of an image has no other tree.
    """
    listed = run_restic(repository, "snapshots", "--no-lock") if trees else "[]"
    snapshots = msgspec.json.decode(listed, type=list[ResticSnapshot] | None) or []
    return {snapshot.id for snapshot in snapshots if snapshot.tree[:8] in trees}
