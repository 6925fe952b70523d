"""Sessions, and authentication by password, token, LDAP directory or identity provider."""
