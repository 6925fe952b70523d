"""Disks in Ceph RBD: their images, changed blocks, space and clients."""
