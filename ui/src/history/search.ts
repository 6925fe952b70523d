// Searches the audit log with event.search_log, and exports the result.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { call } from "../api/xenapi";
import { fetchEventsAfter, type Filter, type LogEvent } from "./log";

/** An action with its headline. `steps` are those that match, if the headline does not. */
export type Action = LogEvent & { row: "action"; last: string; steps: LogEvent[] };
export type Routine = {
  row: "routine";
  count: string;
  is_complete: string;
  after: string;
  before: string;
};
export type Row = Action | Routine;
type End = { row: "end"; before: string; is_cut_short: string; note: string };
export type Page = { rows: Row[]; end: End };

const PAGE_ACTIONS = 50;
const ACTIONS_MAX = 500;
const TYPING_DELAY_MS = 250;
const REFRESH_DELAY_MS = 1_000;
/** A view that follows a busy pool takes at most about this share of the leader's time. */
const REFRESH_TIME_SHARE = 0.1;
const REQUESTS_MAX = 200;

/** Return the newest rows that match, newest first. */
async function search(filter: Filter, limit = PAGE_ACTIONS): Promise<Page> {
  const result = await call("event.search_log", { ...filter, limit: String(limit) });
  const found = result as unknown as (Row | End | (LogEvent & { row: "step" }))[];
  const rows: Row[] = [];
  for (const row of found) {
    if (row.row === "step") (rows.at(-1) as Action).steps.push(row);
    else if (row.row !== "end") rows.push(row.row === "action" ? { ...row, steps: [] } : row);
  }
  return { rows, end: found.at(-1) as End };
}

export const keyOf = (row: Row): string =>
  row.row === "action" ? `${row.action} ${row.message}` : `routine ${row.after}`;

/** Return the key of the action or the routine work to which a row belongs. An action can have several headlines. */
const groupOf = (row: Row): string => (row.row === "action" ? row.action : keyOf(row));

/** Return the page with the next earlier rows appended. An action can be part of both. */
async function extend(filter: Filter, { rows, end }: Page, limit?: number): Promise<Page> {
  const earlier = await search({ ...filter, before: end.before }, limit);
  const joined = Map.groupBy(rows, groupOf);
  for (const [key, group] of Map.groupBy(earlier.rows, groupOf)) {
    const later = joined.get(key);
    const isSplit = later && group[0]!.row === "action";
    joined.set(key, isSplit ? joinParts(group as Action[], later as Action[]) : group);
  }
  return { ...earlier, rows: [...joined.values()].flat() };
}

/**
 * Join the rows that two responses have for one action. The headlines are those of the earlier part, because that was
 * requested last, and a running action may have got further results. The last headline has the steps.
 */
function joinParts(earlier: Action[], later: Action[]): Action[] {
  const parts = [earlier, later].map((part) => part.at(-1)!);
  // A part without steps means that the headline matches, which makes the steps needless.
  const steps = parts.every((x) => x.steps.length > 0) ? parts.flatMap((x) => x.steps) : [];
  const last = String(Math.max(...parts.map((x) => Number(x.last))));
  return earlier.map((row) => ({ ...row, last, steps: row === earlier.at(-1) ? steps : [] }));
}

/** Search until there are `count` rows, the log ends, or REQUESTS_MAX is reached. */
export async function searchAtLeast(filter: Filter, count: number): Promise<Page> {
  const limit = Math.min(count, ACTIONS_MAX);
  let page = await search(filter, limit);
  for (let sent = 1; page.end.before && page.rows.length < count && sent < REQUESTS_MAX; sent++)
    page = await extend(filter, page, limit);
  return page;
}

/** Return the sequence number of the last event before a time, if there is one. */
export async function lastSequenceBefore(time: Date): Promise<number | undefined> {
  const filter = { until: time.toISOString(), show: "events", limit: "1" };
  const [first] = (await call("event.search_log", filter)) as Partial<LogEvent>[];
  return first?.sequence ? Number(first.sequence) : undefined;
}

const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Search whenever the filter changes, and after new events until earlier rows are loaded. `error` is the failure of the
 * last attempt, which is repeated.
 */
export function useSearch(filter: Filter) {
  const page = useSignal<Page>();
  const error = useSignal<unknown>();
  const isExtended = useSignal(false);

  async function follow(signal: AbortSignal): Promise<void> {
    await sleep(filter.search || filter.object ? TYPING_DELAY_MS : 0);
    while (!signal.aborted && !isExtended.peek()) {
      const began = performance.now();
      try {
        const sequence = await call("event.get_current_id");
        const found = await search(filter);
        if (signal.aborted || isExtended.peek()) return;
        [page.value, error.value] = [found, undefined];
        await sleep((performance.now() - began) / REFRESH_TIME_SHARE);
        while (!(await fetchEventsAfter(String(sequence), 1, {}, signal)).length);
      } catch (failure) {
        if (!signal.aborted && !page.peek()) error.value = failure;
      }
      await sleep(REFRESH_DELAY_MS);
    }
  }

  useEffect(() => {
    const controller = new AbortController();
    [page.value, error.value, isExtended.value] = [undefined, undefined, false];
    void follow(controller.signal);
    return () => controller.abort();
  }, [JSON.stringify(filter)]);

  async function loadMore(): Promise<void> {
    const shown = page.peek()!;
    isExtended.value = true;
    const extended = await extend(filter, shown);
    if (page.peek() === shown) page.value = extended;
  }
  return { page: page.value, error: error.value, loadMore };
}

/** Return all matching actions and their matching steps, with routine work, and whether the limit has left none out. */
export async function searchAll(filter: Filter): Promise<[LogEvent[], isComplete: boolean]> {
  const page = await searchAtLeast({ ...filter, routine: "true" }, Number.POSITIVE_INFINITY);
  const events = (page.rows as Action[]).flatMap(({ steps, ...action }) => [action, ...steps]);
  return [events, !page.end.before];
}

const EXPORTED = [
  ..."time row action initiator initiator_address actor_name message outcome category cause".split(
    " ",
  ),
  ..."object_class object_name object_uuid vm_name vm_uuid".split(" "),
];

const fieldsOf = (event: LogEvent): [string, string][] => {
  const values = new Map(Object.entries(event));
  return EXPORTED.map((name) => [name, values.get(name) ?? ""]);
};

/** Spreadsheets evaluate a cell that begins with one of these characters, even in quotes. */
const csvCell = (text: string): string =>
  `"${text.replace(/^\s*[=+\-@]|^[\t\r]/, "'$&").replaceAll('"', '""')}"`;

/** The byte order mark makes spreadsheets read the file as UTF-8. */
export const toCsv = (events: LogEvent[]): string =>
  `\ufeff${[EXPORTED, ...events.map((event) => fieldsOf(event).map(([, text]) => text))]
    .map((cells) => `${cells.map(csvCell).join(",")}\r\n`)
    .join("")}`;

export const toJsonLines = (events: LogEvent[]): string =>
  events.map((event) => `${JSON.stringify(Object.fromEntries(fieldsOf(event)))}\n`).join("");
