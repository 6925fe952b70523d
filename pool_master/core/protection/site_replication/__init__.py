"""Disaster recovery between pools, at the primary site and at the recovery site."""
