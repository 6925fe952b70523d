"""The entry point of the installed `vmpool-agent`, which a supervisor restarts.

`python -m host_agent` runs the same agent as a single process.
"""

from shared.process.stuck_exit import split_service


def main() -> None:
    """Run the agent in a process that can be replaced while its storage is stalled."""
    split_service()
    # The other two processes stay small, because they never import the agent.
    from host_agent.__main__ import main as run_agent  # noqa: PLC0415

    run_agent()
