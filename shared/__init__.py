"""Part of vmpool: the protocol and the utilities that the master and the agent share.

This is the lowest layer. It imports no other package of vmpool (I22).
"""
