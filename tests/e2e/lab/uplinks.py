"""Settings for the tests of uplinks that run under a distribution's kernel."""

from typing import Final

OWN_KERNEL: Final = "VMPOOL_TEST_OWN_KERNEL"
PACKAGES: Final = ("ifupdown", "ifenslave", "network-manager")
