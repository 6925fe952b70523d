"""The setting with which tests run under libvirt's AppArmor profiles."""

from typing import Final

# Names a directory for the images, which QEMU's user can enter.
DIRECTORY_VARIABLE: Final = "VMPOOL_TEST_APPARMOR_DIRECTORY"
