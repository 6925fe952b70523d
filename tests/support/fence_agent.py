"""A fence agent for tests that behaves like ClusterLabs' fence_dummy."""

from pathlib import Path
from typing import Final

_SCRIPT: Final = """#!/bin/sh
while IFS='=' read -r key value; do
    case $key in action) action=$value ;; status_file) file=$value ;; esac
done
echo "$action" >> "$file.actions"
case $action/$(cat "$file") in
    status/on) echo 'Status: ON' ;;
    status/off) echo 'Status: OFF'; exit 2 ;;
    on/on | on/off | off/on | off/off) printf %s "$action" > "$file" ;;
    *) echo 'Failed: Unable to obtain correct plug status' >&2; exit 1 ;;
esac
"""


def write_fence_agent(directory: Path) -> Path:
    """Create the agent, and return its path.

    The parameter `status_file` names a file that contains "on" or "off". The agent appends each
    action to a file of the same name with the suffix ".actions".
    """
    agent = directory / "fence_fake"
    agent.write_text(_SCRIPT)
    agent.chmod(0o755)
    return agent
