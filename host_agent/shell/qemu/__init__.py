"""The local resources of QEMU guests.

These are the accelerator, processes, memory, firmware, TPMs, consoles and PCI devices (pci_bus.py).
The package also keeps guests from filling the system disk (system_disk.py).
"""
