// The next runs of backup and snapshot schedules, as the pool has computed them.

import { pastRecords, records } from "../api/live";
import { call, connection } from "../api/xenapi";
import { pool } from "../model/view";
import { useQuery } from "../use-query";

const POLL_INTERVAL_MS = 30_000;

export type BackupSchedule = Record<string, string>;

/** Return the next runs by a backup schedule's name or a snapshot schedule's reference. Empty in the history. */
export function useNextRuns(): Map<string, Date> {
  const found = useQuery(
    () => call("pool.get_next_runs"),
    [JSON.stringify(pool.value?.backup_schedules), records.vmss.value, connection.value],
    POLL_INTERVAL_MS,
  );
  const entries = Object.entries((!pastRecords.value && found) || {});
  return new Map(entries.map(([key, time]) => [key, new Date(time)]));
}
