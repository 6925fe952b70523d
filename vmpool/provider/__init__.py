"""The experimental provider for OpenTofu and Terraform.

Only `plugin.py` knows the plugin protocol and needs the extra `provider`. The resources are
functions from dictionaries to API calls, which `schema.py` describes.

One module imports the alpha package `tf`, for its messages and certificate only.
`vmpool provider install` puts gRPC into the user's home, from a lock file.

See docs/design/api.md#the-provider-and-the-inventory.
"""
