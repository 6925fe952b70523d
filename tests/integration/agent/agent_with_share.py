"""Runs `vmpool-agent` with a file open on the share that the variable SHARE names.

The agent's process writes its PID to the file PID_FILE. After SIGUSR1, one of its threads closes a
duplicate of the open file, as a space claim does, which no signal interrupts during a stall.
"""

import os
import resource
import signal
from collections.abc import Coroutine
from pathlib import Path
from threading import Thread
from typing import Any

import host_agent.__main__ as agent
from host_agent import service
from host_agent.config import AgentConfig

_run = agent.run


def run_with_open_file(config: AgentConfig) -> Coroutine[Any, Any, None]:
    # The launcher already runs. bindfs is asked to flush only once, which its start would use up.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    descriptor = os.open(Path(os.environ["SHARE"], "import"), os.O_WRONLY | os.O_CREAT)
    os.write(descriptor, b"data")
    flush = Thread(target=os.close, args=(os.dup(descriptor),), name="flush")
    signal.signal(signal.SIGUSR1, lambda *_: flush.start())
    Path(os.environ["PID_FILE"]).write_text(str(os.getpid()))
    return _run(config)


if __name__ == "__main__":
    agent.run = run_with_open_file
    service.main()
