"""The wire formats XML-RPC, JSON-RPC and HTTP."""
