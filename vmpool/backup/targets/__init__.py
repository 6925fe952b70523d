"""The interface of a backup target, and its S3 implementation with restic.

On S3, a disk is a chain of images (image_chains.py), which are streamed (image_streams.py) or
mounted (remote_disk.py).
"""
