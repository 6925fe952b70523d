"""Joins a pool, and receives membership changes.

On a machine without a master, it redirects clients to the leader.
"""
