"""API methods for SRs, VDIs and crash dumps.

The package also decides on the access to shared LUNs (sr_access.py) and to RBD images
(ceph_access.py).
"""
