"""The proxy in front of libvirt, and the firewall rules for incoming migrations."""
