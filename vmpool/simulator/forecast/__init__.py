"""The failover forecast, which runs generated scenarios on a real pool's state.

Simulated hosts repeat what the real ones last reported, with other boot IDs, migration URIs, fence
devices and masters' names. Simulated masters have no alert channels, other pools or name
resolution. The machine service is not simulated.

- Each case is the text of a scenario, with a stable name and one seed, and ends when the pool has
  settled. The measured boot time is added, which includes up to 30 s until the guest agent is
  asked.
- Snapshots are removed (reduction.py), and states are not compared with the log. A saved case runs
  with both.
- A VM stays down only if its obstacle needs an operator, and is otherwise delayed. A violated
  invariant ends its case, and is reported as a bug.
- Large pools simulate a sample of the pairs, or even of the single machines, and say so.

See docs/how-to/test-failover.md.
"""
