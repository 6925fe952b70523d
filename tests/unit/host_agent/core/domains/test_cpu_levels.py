"""Hosts report their x86-64 levels, and new emulated guests get the highest one."""

from host_agent.core.domains.cpu_levels import offered_cpu_levels
from shared.xenapi.virtual_hardware import CPU_FEATURES
from tests.unit.host_agent.core.domains.definitions import TCG, config, tree


def test_a_host_offers_the_levels_of_its_cpu_or_of_its_emulator() -> None:
    nehalem = {CPU_FEATURES: "cx16 popcnt sse4.1 sse4.2 ssse3"}
    assert offered_cpu_levels("kvm", nehalem, "10.0.2") == ["x86-64-v2"]
    assert offered_cpu_levels("tcg", {}, "6.2.0") == ["x86-64-v2"]
    assert offered_cpu_levels("tcg", {}, "7.2.22") == ["x86-64-v2", "x86-64-v3"]


def test_only_current_hardware_gets_another_cpu_than_qemus_default() -> None:
    for version, has_avx2 in (("2", False), ("3", True)):
        domain = tree(config(platform={"hardware-version": version}), TCG)
        assert (domain.find("cpu/feature[@name='avx2']") is not None) == has_avx2
        assert (domain.find("cpu/feature[@name='xsaveopt']") is not None) == has_avx2
