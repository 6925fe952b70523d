"""The life cycle of a master (follow, campaign, lead, step down), and its periodic jobs."""
