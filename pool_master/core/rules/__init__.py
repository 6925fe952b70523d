"""The predicates and queries that the decisions of several packages share."""
