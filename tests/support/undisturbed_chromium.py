#!/usr/bin/env python3
"""Runs Chromium without two sources of disturbance: network changes and its own address bar.

Other tests create network interfaces all the time. On each change, Chromium aborts all connections
that it is establishing, even local ones (ERR_NETWORK_CHANGED). A page whose script is affected
stays blank. Without netlink sockets, Chromium assumes that the network is unchanged.

Even in headless mode, each new browser context loads the address bar's popups in an additional
renderer process. That takes one second of CPU time, several times as much as loading the web UI.
"""

import ctypes
import errno
import os
import shutil
import socket
import struct
import sys
from contextlib import suppress
from typing import Final

# From seccomp.h.
ALLOW: Final = 0x7FFF0000
FAIL_WITH: Final = 0x00050000
IS_EQUAL: Final = 4

DISABLE_FEATURES: Final = "--disable-features="
POPUP_FEATURES: Final = "WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup"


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


def without_popups(arguments: list[str]) -> list[str]:
    """Return Chromium's arguments with the address bar's popups disabled.

    Chromium uses only the last --disable-features option, so the new one repeats earlier values.
    """
    options = [each for each in arguments if each.startswith(DISABLE_FEATURES)]
    features = [*(option.removeprefix(DISABLE_FEATURES) for option in options), POPUP_FEATURES]
    return [*arguments, DISABLE_FEATURES + ",".join(features)]


if __name__ == "__main__":
    with suppress(OSError):  # run Chromium anyway, without the filter
        refuse_netlink_sockets()
    chromium = shutil.which("chromium")
    assert chromium, "chromium is not installed"
    os.execv(chromium, without_popups(sys.argv))
