"""API methods for a VM's disks, NICs, TPM, consoles, and USB and PCI devices.

The package also has the controller for rate limits (limits.py).
"""
