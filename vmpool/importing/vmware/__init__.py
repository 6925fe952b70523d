"""Imports VMs directly from vCenter or ESXi, also while they run (experimental).

`create_plan` (planning.py) only reads. `copy_vm`, `cut_over` and `roll_back` (cutover.py, which
explains the states) and `boot_clone` (boot_test.py) each act on one `VmImport` (vm_import.py).

See docs/design/storage.md#imports-from-other-hypervisors.
"""
