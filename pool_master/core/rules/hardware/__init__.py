"""A VM's virtual hardware, size and PCI devices, and CPU compatibility between hosts."""
