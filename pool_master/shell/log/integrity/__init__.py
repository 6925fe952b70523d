"""Signed checkpoints, time stamps and inclusion proofs (tree_builder.py)."""
