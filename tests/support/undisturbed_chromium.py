#!/usr/bin/env python3
"""Runs Chromium's headless shell so that network changes do not disturb it.

Other tests create network interfaces all the time. On each change, Chromium aborts all connections
that it is establishing, even local ones (ERR_NETWORK_CHANGED). A page whose script is affected
stays blank. Without netlink sockets, Chromium assumes that the network is unchanged.

The complete browser would need twice the CPU time, because it builds a window for each context.
"""

import ctypes
import errno
import os
import socket
import struct
import sys
from contextlib import suppress
from typing import Final

# From seccomp.h.
ALLOW: Final = 0x7FFF0000
FAIL_WITH: Final = 0x00050000
IS_EQUAL: Final = 4


def refuse_netlink_sockets() -> None:
    """Install a seccomp filter that denies netlink sockets to this process and its children.

    The filter persists across exec.

    Raises:
        OSError: libseccomp is missing, or the kernel rejects the filter.
    """
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    call = seccomp.seccomp_syscall_resolve_name(b"socket")
    # `scmp_arg_cmp`: the argument index, the operator, the operand, and a second operand that is
    # unused here.
    netlink = struct.pack("IiQQ", 0, IS_EQUAL, socket.AF_NETLINK, 0)
    refusal = FAIL_WITH | errno.EAFNOSUPPORT
    failure = seccomp.seccomp_rule_add_array(rules, refusal, call, 1, netlink)
    if failure := failure or seccomp.seccomp_load(rules):
        raise OSError(-failure, "libseccomp")


if __name__ == "__main__":
    with suppress(OSError):  # run Chromium anyway, without the filter
        refuse_netlink_sockets()
    os.execvp("chromium-headless-shell", sys.argv)
