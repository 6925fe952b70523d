"""Runs a command in a terminal of a lab machine, and responds to it as a person would."""

import os
import re
import select
import subprocess
import time
from collections.abc import Callable
from typing import Final

from tests.support.lab.booted import BootedMachine

# The CPUs are emulated, and a command may wait for several guests to boot.
COMMAND_TIMEOUT_S: Final = 1_200.0
# The user responds when the output has paused for this long.
PAUSE_S: Final = 0.5
OUTPUT_CHARS_MAX: Final = 20_000
CTRL_C: Final = "\x03"
EXIT_INTERRUPTED: Final = 130
ENVIRONMENT: Final = (
    *("env", "--ignore-environment", "--chdir=/root", "HOME=/root", "LANG=C.UTF-8"),
    *("PATH=/usr/sbin:/usr/bin:/sbin:/bin", "SHELL=/bin/bash", "TERM=xterm"),
)
# The keys that the user presses when the output matches a pattern.
RESPONSES: Final = {
    r"\[[yY]/[nN]\]:? \Z": "y\n",
    r"\(yes/no/\[fingerprint\]\)\? \Z": "yes\n",
    r"debian@[\w-]+:~\$ \Z": "exit\n",
    r"Press Ctrl-\] to disconnect": "\x1d",
    r"Press Ctrl-C to stop\.\s+\Z": CTRL_C,
    r"nbd\S*://\S+\s+\Z": CTRL_C,
}
ESCAPE_SEQUENCE: Final = re.compile(r"\x1b\[[\d;?]*[a-zA-Z]|\x1b\][^\x07]*\x07|\r")


def run_in_terminal(
    machine: BootedMachine, script: str, *, while_waiting: Callable[[], None]
) -> str:
    """Run a bash script in root's home directory, assert that it succeeds, and return its output.

    The user confirms each question, leaves each console and SSH session, and interrupts servers.
    `while_waiting` is called about twice a second.
    """
    typed = f"stty columns 200 rows 50; set -e -o pipefail\n{script}"
    argv = machine.argv(*ENVIRONMENT, "script", "--quiet", "--return", "-c", typed, "/dev/null")
    raw, keys, deadline = b"", "", time.monotonic() + COMMAND_TIMEOUT_S
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as process:
        assert process.stdin
        assert process.stdout
        try:
            while time.monotonic() < deadline:
                if not select.select([process.stdout], [], [], PAUSE_S)[0]:
                    if response := _response_to(_visible_text(raw)):
                        keys += response
                        os.write(process.stdin.fileno(), response.encode())
                elif data := process.stdout.read(1 << 16):
                    raw += data
                else:
                    process.wait(COMMAND_TIMEOUT_S)
                    break
                while_waiting()
        finally:
            process.kill()
    output = _visible_text(raw)
    expected = {0, EXIT_INTERRUPTED} if CTRL_C in keys else {0}
    assert process.returncode in expected, f"{script}\nexit code {process.returncode}:\n{output}"
    return output


def _visible_text(raw: bytes) -> str:
    # A progress bar erases its line before each update.
    lines = (line.rpartition("\x1b[2K")[2] for line in raw.decode(errors="replace").split("\n"))
    return ESCAPE_SEQUENCE.sub("", "\n".join(lines))[-OUTPUT_CHARS_MAX:]


def _response_to(output: str) -> str:
    return next((keys for pattern, keys in RESPONSES.items() if re.search(pattern, output)), "")
