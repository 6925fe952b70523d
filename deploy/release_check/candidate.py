"""Identifies what the release check has tested by its content, which a rebase does not change."""

import hashlib
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

# Git's patterns for the check's own results, and for test files, whose changes are tracked singly.
# Everything else counts as the product, because tests also run the guides and the benchmarks.
NOT_PRODUCT: Final = (
    *("tests/test_*.py", "tests/*/test_*.py"),
    *("deploy/release_check/results.jsonl", "docs/reference/release-check.md"),
)
DIGEST_LENGTH: Final = 12


def clean_commit(root: Path, results: Sequence[Path]) -> str:
    """Return the last commit that changed more than the files in `results`.

    Raises:
        SystemExit: another file has uncommitted changes.
    """

    def git(*words: str) -> str:
        argv = ["git", *words, "--", ".", *(f":!{file}" for file in results)]
        return subprocess.check_output(argv, cwd=root, text=True, timeout=60).rstrip()

    if changes := git("--no-optional-locks", "status", "--porcelain", "--untracked-files=normal"):
        raise SystemExit(f"The release check tests only commits. Commit or remove:\n{changes}")
    return git("log", "-1", "--format=%h", "--abbrev=9")


def product_tree(root: Path) -> str:
    """Return a digest of the product's files in the project `root`, with uncommitted changes."""
    argv = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", "."]
    argv += [f":!{pattern}" for pattern in NOT_PRODUCT]
    return digest_of(
        root, subprocess.check_output(argv, cwd=root, text=True, timeout=60).split("\0")
    )


def digest_of(root: Path, names: Iterable[str]) -> str:
    """Return a digest of the names and contents of those files that exist."""
    digest = hashlib.sha256()
    for name in sorted(x for x in names if (root / x).is_file()):
        digest.update(f"{name}\0".encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()[:DIGEST_LENGTH]
