"""Reads and writes disk images with QEMU's tools, for the agent and the backup engines.

It rejects images that refer to files outside their SR.
"""
