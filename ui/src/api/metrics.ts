// Fetches host and VM metrics in XenServer's format from GET /rrd_updates.

import { currentSession, server, UnreachableError } from "./xenapi";

const REQUEST_TIMEOUT_MS = 10_000;

interface RrdExport {
  meta: { legend: string[] };
  /** Newest first. A missing value is the string "NaN". */
  data: { t: number; values: (number | "NaN")[] }[];
}

export interface Metrics {
  /** Unix timestamps in seconds, oldest first. */
  times: number[];
  /** The samples at these times, keyed by "UUID METRIC" (for example "… cpu_avg"). A missing sample is null. */
  series: Map<string, (number | null)[]>;
}

/**
 * Fetch averaged samples. `query` holds the URL parameters of /rrd_updates, such as `start` and
 * `vm_uuid`. Throws UnreachableError if the response has an HTTP error status.
 */
export async function fetchMetrics(query: Record<string, string>): Promise<Metrics> {
  const fixed = { cf: "AVERAGE", json: "true", session_id: await currentSession() };
  const parameters = new URLSearchParams({ ...query, ...fixed });
  const response = await fetch(`${server.peek()}/rrd_updates?${parameters}`, {
    signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
  });
  if (!response.ok) throw new UnreachableError();
  const { meta, data }: RrdExport = await response.json();
  const rows = data.reverse();
  const series = meta.legend.map((name, column): [string, (number | null)[]] => [
    name.split(":").slice(2).join(" "),
    rows.map((row) => parseSample(row.values[column])),
  ]);
  return { times: rows.map((row) => row.t), series: new Map(series) };
}

function parseSample(value: number | string | undefined): number | null {
  const number = Number(value);
  return Number.isFinite(number) ? number : null;
}
