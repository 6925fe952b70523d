// Computes when backup and snapshot schedules run next. The result is only displayed; the leader decides when jobs run.

import type { Vmss } from "../api/records";
import { zoneOffset } from "../time";

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const DAYS_FROM_SUNDAY = [
  "Sunday",
  "Monday",
  "Tuesday",
  "Wednesday",
  "Thursday",
  "Friday",
  "Saturday",
];

export type BackupSchedule = Record<string, string>;

/** Return whether a backup schedule runs on the weekday of a wall-clock time, given in UTC milliseconds. */
export const runsOn = ({ days }: BackupSchedule, wall: number): boolean =>
  !days || days.split(",").includes(DAYS_FROM_SUNDAY[new Date(wall).getUTCDay()]!);

/**
 * Return the next moment at which the clock in `zone` shows `minutes` after midnight plus a multiple of `periodHours`
 * (a divisor of 24), on one of `days`. Undefined if `days` has no valid name.
 */
function nextOccurrence(
  zone: string,
  minutes: number,
  periodHours: number,
  days = DAYS_FROM_SUNDAY,
): Date | undefined {
  const period = Math.max(1, periodHours) * HOUR_MS;
  const offset = zoneOffset(zone, Date.now());
  const now = Date.now() + offset;
  for (
    let wall = now - ((now - minutes * MINUTE_MS) % period) + period;
    wall <= now + 7 * 24 * HOUR_MS;
    wall += period
  ) {
    if (days.includes(DAYS_FROM_SUNDAY[new Date(wall).getUTCDay()]!))
      return new Date(wall - zoneOffset(zone, wall - offset));
  }
  return undefined;
}

/** Return the next run of a backup schedule, or undefined if it runs only on demand. */
export function nextBackup({
  time,
  time_zone = "UTC",
  every_hours,
  days,
}: BackupSchedule): Date | undefined {
  const [hours = 0, minutes = 0] = time?.split(":").map(Number) ?? [];
  return time
    ? nextOccurrence(
        time_zone,
        60 * hours + minutes,
        Number(every_hours) || 24,
        days ? days.split(",") : undefined,
      )
    : undefined;
}

/** Return the next run of a snapshot schedule, or undefined if it is disabled. */
export function nextSnapshot({
  enabled,
  frequency,
  time_zone,
  schedule: { hour = "0", min = "0", days = "Monday" },
}: Vmss): Date | undefined {
  return enabled
    ? nextOccurrence(
        time_zone,
        60 * Number(hour) + Number(min),
        frequency === "hourly" ? 1 : 24,
        frequency === "weekly" ? days.split(",") : undefined,
      )
    : undefined;
}
