"""Certificates, TLS contexts, trust and revocation."""
