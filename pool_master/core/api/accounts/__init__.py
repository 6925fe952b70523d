"""API methods for users, roles, sessions, LDAP and two-factor authentication."""
