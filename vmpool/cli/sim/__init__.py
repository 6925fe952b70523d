"""`vmpool sim`, which runs the simulator."""
