"""Creates reports and delivers them to the leader."""
