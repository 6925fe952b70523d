"""Import and export of disks and VMs over HTTP."""
