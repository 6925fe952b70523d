"""`vmpool host`, `task`, `user`, `sr`, `lab`, `doctor` and other commands."""
