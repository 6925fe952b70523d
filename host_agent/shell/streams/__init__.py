"""Streams disk data between clients and this host."""
