"""Lets what renews and grants leases run before the other processes of a busy machine, where systemd does not see to that.

Whoever starts such a program gives it precedence. Master and agent keep that for their event loops: their other threads, and
the programs that they start, run like any other. Without the right to it (CAP_SYS_NICE) nothing changes.
"""

import contextlib
import os
from typing import Final

# Ten times the weight of other processes, as the units have by CPUWeight.
NICENESS: Final = -10


def take_precedence() -> None:
    """Give this process precedence, and all that it starts."""
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)


def pass_no_precedence_on() -> None:
    """Let the threads and processes that this thread starts from now on begin without its precedence."""
    with contextlib.suppress(OSError):
        policy = os.sched_getscheduler(0) | os.SCHED_RESET_ON_FORK
        os.sched_setscheduler(0, policy, os.sched_getparam(0))
