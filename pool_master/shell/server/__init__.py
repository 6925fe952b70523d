"""The HTTP server, and login through an identity provider."""
