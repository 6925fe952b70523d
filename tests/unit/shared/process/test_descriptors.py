"""The descriptors for processes and memory behave as those of `os` and `signal`."""

import os
import signal
import subprocess

import pytest

from shared.process.descriptors import memfd_create, pidfd_open, pidfd_send_signal


def test_a_signal_reaches_the_process_of_a_descriptor_until_it_is_gone() -> None:
    with subprocess.Popen(["sleep", "60"]) as process:
        pidfd = pidfd_open(process.pid)
        pidfd_send_signal(pidfd, signal.SIGTERM)
    assert process.returncode == -signal.SIGTERM
    assert not os.get_inheritable(pidfd)
    with pytest.raises(ProcessLookupError):
        pidfd_send_signal(pidfd, 0)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
    os.close(pidfd)


def test_a_memory_file_has_its_name_and_is_not_inherited() -> None:
    with open(memfd_create("key"), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:key (deleted)"
        assert not os.get_inheritable(file.fileno())
