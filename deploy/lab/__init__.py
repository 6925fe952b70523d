"""Several libvirt hosts on one machine, and the bare-metal guest for tests and validations."""
