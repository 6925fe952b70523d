"""Shell scripts that replace a program, to replay output that was recorded on another system."""

import os
from pathlib import Path

import pytest


def fake_program(path: Path, script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a shell script to `path`, and put its directory first in PATH."""
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)
