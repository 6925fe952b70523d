"""Packet tests of security groups and private networks."""
