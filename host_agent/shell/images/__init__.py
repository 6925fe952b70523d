"""Reads and writes disk images with QEMU's tools.

It rejects images that refer to files outside their SR.
"""
