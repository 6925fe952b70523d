"""Runs real OpenTofu, which `deploy/setup.sh --for-clients` installs into .venv."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.cli import COMMAND_TIMEOUT_S, environment
from vmpool.provider.installation import SOURCE

PATH: Final = os.pathsep.join(
    [f"{sys.prefix}/bin", f"{sys.prefix}/opentofu/bin", os.environ["PATH"]]
)


def require_programs(config: pytest.Config, *programs: str) -> None:
    """Skip the test if a program is missing, but fail it in the release check."""
    if missing := [name for name in programs if not shutil.which(name, path=PATH)]:
        end = pytest.fail if config.getoption("--release-check", None) else pytest.skip
        end(f"needs {missing[0]}: run `deploy/setup.sh --for-clients`")


def user_environment(home: Path, data: Path) -> dict[str, str]:
    """Return the environment of a user with a new home directory, and with pip's usual settings."""
    inherited = {k: x for k, x in environment(data).items() if not k.startswith(("TF_", "ANSIBLE"))}
    pip = {"XDG_CONFIG_HOME": str(Path.home() / ".config")}
    return pip | inherited | {"HOME": str(home), "PATH": PATH, "LC_ALL": "C.UTF-8"}


@dataclass(frozen=True)
class Tofu:
    """A directory with a configuration. `provider` has the provider's arguments."""

    directory: Path
    environment: dict[str, str]
    provider: dict[str, str]

    def write(self, resources: dict[str, Any], **sections: Any) -> None:
        """Replace the configuration. `resources` has the arguments by address."""
        config = {
            "terraform": {"required_providers": {"vmpool": {"source": SOURCE}}},
            "provider": {"vmpool": self.provider},
            **sections,
        }
        for address, arguments in resources.items():
            section, kind, name = f"resource.{address}".split(".")[-3:]
            config.setdefault(section, {}).setdefault(kind, {})[name] = arguments
        (self.directory / "main.tf.json").write_text(json.dumps(config))

    def start(self, command: str, *words: str) -> subprocess.Popen[str]:
        """Start a command in a process group of its own."""
        approval = ["-auto-approve"] if command in {"apply", "destroy"} else []
        return subprocess.Popen(
            ["tofu", *command.split(), "-no-color", *approval, *words],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, *words: str, code: int = 0) -> str:
        """Run a command that must exit with `code`, and return its output on one line."""
        with self.start(*words) as process:
            try:
                output = process.communicate(timeout=COMMAND_TIMEOUT_S)[0]
            finally:
                process.kill()
        assert process.returncode == code, output
        assert "Traceback" not in output, output
        return " ".join(output.split())

    def assert_empty_plan(self) -> None:
        self.run("plan", "-detailed-exitcode")

    def state(self) -> dict[str, Any]:
        """Return the attributes of each resource by address."""
        resources = json.loads((self.directory / "terraform.tfstate").read_text())["resources"]
        managed = (x for x in resources if x["mode"] == "managed" and x["instances"])
        return {f"{x['type']}.{x['name']}": x["instances"][0]["attributes"] for x in managed}
