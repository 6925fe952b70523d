"""The interface of a backup target, and its S3 implementation with restic.

A store on S3 (s3_store.py) has several repositories (bucket.py). A disk is a chain of images
(image_chains.py), which are streamed (image_streams.py) or mounted (remote_disk.py).
"""
