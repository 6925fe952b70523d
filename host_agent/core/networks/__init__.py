"""Generates the configuration of interfaces and bridges, and the rules of the frame filter.

It supports systemd-networkd, NetworkManager and ifupdown.
"""
