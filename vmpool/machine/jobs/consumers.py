"""Copies the pool's event consumers from the event log into the plan, and so into nats.conf.

Problem: consumers are created and revoked through the API, but each nats-server reads its users
from a file that only its own machine can write.

Mechanism: the leader's machine polls the API, and records the differences in its plan. The other
masters merge that plan, also after an outage or when they join. Each then rewrites nats.conf, and
reloads its nats-server, which closes the connections of removed users.

Safety: a revocation is permanent in the plan, so an outdated master cannot undo it. Neither can a
pool restore: a consumer that returns with the event log is revoked there again. Only consumers that
the plan had before the API call can be revoked, so a concurrent merge never loses a new one.
"""

from collections.abc import Callable
from functools import partial

from vmpool.client.pool_client import PoolClient
from vmpool.machine.config.plan import Plan, with_consumers


def fetch_consumer_changes(client: PoolClient, plan: Plan) -> Callable[[Plan], Plan]:
    """Return a function that applies the pool's changes of consumers to `plan`, or a later plan.

    Consumers that the plan has as revoked are revoked in the pool too.

    Raises:
        ClientError: an API call has failed.
    """
    current = {*client.call("subject.get_consumers")}
    for uuid in current.intersection(plan.revoked_consumers):
        client.call("subject.destroy", client.call("subject.get_by_uuid", uuid))
    return partial(with_consumers, added=current, revoked={*plan.consumers} - current)
