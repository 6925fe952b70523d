"""`vmpool vm`, including import and export."""
