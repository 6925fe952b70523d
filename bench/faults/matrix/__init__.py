"""The fault matrix, which checks how a pool treats partly broken hosts."""
