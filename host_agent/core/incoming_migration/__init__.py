"""Decides which calls another host's libvirt may make, and which guests may arrive."""
