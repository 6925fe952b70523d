// Reads the pool's event log with event.get_log: what happened, who did it and why.

import { POLL_TIMEOUT_MS, LONG_POLL_S } from "../api/live";
import { call, callWithDeadline } from "../api/xenapi";

export type LogEvent = {
  sequence: string;
  /** ISO 8601. */
  time: string;
  type: string;
  /** "user:NAME", "machine:NAME", "host:UUID" or "master:NAME". */
  actor: string;
  /** Events with the same ID were caused by the same command. */
  command_id: string;
  /** The API method that a user called, or the type of a host's report. */
  cause: string;
  /** A description of the event, with references in place of object names. */
  text: string;
  /** The description with the names that the objects had at that time. */
  message: string;
  actor_name: string;
  /** The actor who started the action to which the event belongs. */
  initiator: string;
  object_ref: string;
  object_name: string;
  /** The VM that the event concerns, or "". */
  vm_ref: string;
  category: string;
  outcome: string;
  /** Events with the same value belong to one thing that an actor did. */
  action: string;
  part: "start" | "step" | "result";
  /** The event's fields, as JSON. */
  detail: string;
};

/** Return an event's fields, or none if they are not valid JSON. */
export function detailOf<Fields>({ detail }: LogEvent): Partial<Fields> {
  try {
    return JSON.parse(detail) ?? {};
  } catch {
    return {};
  }
}

export type Filter = Record<string, string>;

export const LATEST_SEQUENCE = String(2 ** 53);

// Event types that are hidden in addition to those that the event log marks as bookkeeping. The steps and the end of an
// operation are implied by its effects.
const HIDDEN_TYPES = new Set([
  "AuditLogRead",
  "TaskSucceeded",
  "TaskUpdated",
  "OperationAdvanced",
  "StorageOperationAdvanced",
  "VmGuestInfoReported",
  "VmLoadReported",
  "HostPropertiesChanged",
  "SrMeasured",
  "VmBackupsReported",
  "BackupTargetScanned",
]);

/** Return up to `limit` of the last events before `sequence`, oldest first, without bookkeeping events. */
export async function fetchEventsBefore(sequence: string, limit: number): Promise<LogEvent[]> {
  const filter = { bookkeeping: "false", before: sequence, limit: String(limit) };
  return call("event.get_log", filter) as Promise<LogEvent[]>;
}

/** Return the last `limit` events of one type since a time, oldest first. */
export const fetchEventsOfType = (type: string, since: Date, limit: number) =>
  call("event.get_log", {
    type,
    since: since.toISOString(),
    before: LATEST_SEQUENCE,
    limit: String(limit),
    bookkeeping: "true",
  }) as Promise<LogEvent[]>;

const PAGE_EVENTS_MAX = 1_000;

/**
 * Yield pages of the matching events before or after `sequence`, the nearest event first. Each request asks for twice as
 * many as the previous one. Only an empty page is the end, because a scoped user can get a short one before that.
 */
export async function* readPages(
  direction: "before" | "after",
  sequence: string,
  firstLimit: number,
  criteria: Filter = {},
): AsyncGenerator<LogEvent[]> {
  let position = sequence;
  for (let wanted = firstLimit; ; wanted *= 2) {
    const limit = String(Math.min(wanted, PAGE_EVENTS_MAX));
    const filter = { bookkeeping: "false", ...criteria, [direction]: position, limit };
    const page = (await call("event.get_log", filter)) as LogEvent[];
    if (page.length === 0) return;
    if (direction === "before") page.reverse();
    position = page.at(-1)!.sequence;
    yield page;
  }
}

const neverAborted = new AbortController().signal;

/**
 * Return up to `limit` matching events after `sequence`, by default excluding bookkeeping
 * events. If there are none, wait up to LONG_POLL_S for one; the result may be empty. Throws UnreachableError if
 * `abortSignal` fires or the master does not respond within POLL_TIMEOUT_MS.
 */
export async function fetchEventsAfter(
  sequence: string,
  limit: number,
  criteria: Filter = {},
  abortSignal = neverAborted,
): Promise<LogEvent[]> {
  const filter = {
    bookkeeping: "false",
    ...criteria,
    after: sequence,
    limit: String(limit),
    wait: String(LONG_POLL_S),
  };
  const deadline = AbortSignal.any([abortSignal, AbortSignal.timeout(POLL_TIMEOUT_MS)]);
  return callWithDeadline(deadline, "event.get_log", filter) as Promise<LogEvent[]>;
}

/** Return whether an event concerns only disk chain internals: the creation of a base image, or a rebase. */
const isChainInternal = ({ type, detail }: LogEvent) =>
  type === "VdiRebased" || (type === "VdiCreated" && detail.includes('"managed":false'));

/**
 * Return the events that are shown to users: results, and all others except HIDDEN_TYPES and disk chain internals. Reads
 * of the audit log are left out, because the web UI itself causes many of them.
 */
export const significantEvents = (events: LogEvent[]): LogEvent[] =>
  events.filter(
    (event) =>
      event.part === "result" || (!HIDDEN_TYPES.has(event.type) && !isChainInternal(event)),
  );

const SEARCH_FIRST_EVENTS = 20;
/** The limit of the search for a significant event. An idle pool logs long runs of hidden events. */
const SEARCH_EVENTS_MAX = 20_000;

/**
 * Return the nearest significant event before or after `sequence`, if there is one within SEARCH_EVENTS_MAX events.
 * Events with the time `exceptAt` are skipped.
 */
export async function findSignificantEvent(
  sequence: string,
  isAfter = false,
  exceptAt = "",
): Promise<LogEvent | undefined> {
  let count = 0;
  for await (const page of readPages(isAfter ? "after" : "before", sequence, SEARCH_FIRST_EVENTS)) {
    const found = significantEvents(page).find(({ time }) => time !== exceptAt);
    count += page.length;
    if (found || count >= SEARCH_EVENTS_MAX) return found;
  }
  return undefined;
}
