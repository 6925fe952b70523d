"""Raises the scheduling priority of lease-critical processes where systemd does not do so.

Leases must be renewed and granted in time even on a busy machine. The parent raises the priority
when it starts such a process. The master and the agent keep it only for their event loop threads;
their other threads and their children run at normal priority. Without CAP_SYS_NICE, the priority is
unchanged.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

# About ten times the CPU weight of other processes, like CPUWeight in the systemd units.
NICENESS: Final = -10


def raise_priority() -> None:
    """Raise the scheduling priority of the caller and its future children, if permitted."""
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)


def reset_priority_on_fork() -> None:
    """Make the threads and processes that this thread starts from now on use normal priority."""
    with contextlib.suppress(OSError):
        policy = os.sched_getscheduler(0) | os.SCHED_RESET_ON_FORK
        os.sched_setscheduler(0, policy, os.sched_getparam(0))


def prefer_as_oom_victim() -> None:
    """Make the OOM killer choose this process and its future children before any guest."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
