"""`vmpool vdi`, the disks of new VMs, and the OVA and OVF formats."""
