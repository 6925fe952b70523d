"""The backup store, with its images, checksums, damage markers, scrub and prune.

Images can be compressed (compression.py), and are then rewritten (compaction.py) by some merges.
"""
