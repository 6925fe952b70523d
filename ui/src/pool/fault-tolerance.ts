// The leader's statements about how many further failures the pool tolerates.

import { pastRecords } from "../api/live";
import type { FaultTolerance } from "../api/records";
import { call } from "../api/xenapi";
import { hosts, pool } from "../model/view";
import { useQuery } from "../use-query";

const POLL_INTERVAL_MS = 10_000;

/** Return the current statements. Undefined until they are loaded, and in the history. */
export function useFaultTolerance(): FaultTolerance | undefined {
  const record = pool.value;
  const found = useQuery(
    // An outdated statement is worse than none.
    () => (call("pool.get_fault_tolerance") as Promise<FaultTolerance>).catch(() => undefined),
    [
      record?.ha_enabled,
      record?.ha_paused_until,
      record?.ha_plan_exists_for,
      record?.ha_host_failures_to_tolerate,
      hosts.value.filter((host) => host.live).length,
    ],
    POLL_INTERVAL_MS,
  );
  return pastRecords.value ? undefined : found;
}
