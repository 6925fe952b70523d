"""The hypervisor adapter for libvirt."""
