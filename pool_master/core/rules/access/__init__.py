"""Roles, scopes (RBAC) and protected settings."""
