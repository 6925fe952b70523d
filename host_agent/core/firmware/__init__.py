"""The formats of UEFI variables and of stored TPM state."""
