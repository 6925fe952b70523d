"""The experimental provider for OpenTofu and Terraform.

Only `plugin.py` knows the plugin protocol and needs the extra `provider`. The resources are
functions from dictionaries to API calls, which `schema.py` describes.

See docs/design/api.md#the-provider-and-the-inventory.
"""
