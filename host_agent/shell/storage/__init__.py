"""Disks in directories, LVM volume groups and Ceph, and also ISO libraries and NFS shares."""
