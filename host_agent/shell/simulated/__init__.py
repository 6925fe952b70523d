"""The hypervisor adapter for simulated guests."""
