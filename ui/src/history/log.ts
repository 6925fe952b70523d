// Reads the pool's event log with event.get_log: what happened, who did it and why.

import { POLL_TIMEOUT_MS, LONG_POLL_S } from "../api/live";
import { call, callWithDeadline } from "../api/xenapi";

export interface LogEvent {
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
  message?: string;
  actor_name?: string;
  outcome?: string;
  /** Events with the same value belong to one thing that an actor did. */
  action?: string;
  part?: "start" | "step" | "result";
  /** The event's fields, as JSON. */
  detail: string;
}

export type Filter = Record<string, string>;

export const LATEST_SEQUENCE = String(2 ** 53);

// Event types that are hidden in addition to those that the event log marks as bookkeeping. The steps and the end of an
// operation are implied by its effects.
const HIDDEN_TYPES = new Set(["TaskSucceeded", "TaskUpdated", "OperationAdvanced", "StorageOperationAdvanced", "VmGuestSeen", "VmLoadSeen", "HostDescribed", "SrMeasured", "VmBackupsSeen"]);

/** Return the last `limit` matching events before `sequence`, oldest first. Bookkeeping events are excluded. */
export async function fetchEventsBefore(sequence: string, limit: number, criteria: Filter = {}): Promise<LogEvent[]> {
  const filter = { ...criteria, before: sequence, limit: String(limit), bookkeeping: "false" };
  return call<LogEvent[]>("event.get_log", filter);
}

const neverAborted = new AbortController().signal;

/**
 * Return up to `limit` matching events after `sequence`, excluding bookkeeping events. If there are
 * none, wait up to LONG_POLL_S for one; the result may be empty. Throws UnreachableError if
 * `abortSignal` fires or the master does not respond within POLL_TIMEOUT_MS.
 */
export async function fetchEventsAfter(
  sequence: string,
  limit: number,
  criteria: Filter = {},
  abortSignal = neverAborted,
): Promise<LogEvent[]> {
  const filter = { ...criteria, after: sequence, limit: String(limit), wait: String(LONG_POLL_S), bookkeeping: "false" };
  const deadline = AbortSignal.any([abortSignal, AbortSignal.timeout(POLL_TIMEOUT_MS)]);
  return callWithDeadline<LogEvent[]>(deadline, "event.get_log", filter);
}

/** Return whether an event concerns only disk chain internals: the creation of a base image, or a rebase. */
const isChainInternal = ({ type, detail }: LogEvent) => type === "VdiRebased" || (type === "VdiCreated" && detail.includes('"managed":false'));

/** Return the events that are shown to users: results, and all others except HIDDEN_TYPES and disk chain internals. */
export const significantEvents = (events: LogEvent[]): LogEvent[] =>
  events.filter((event) => event.part === "result" || (!HIDDEN_TYPES.has(event.type) && !isChainInternal(event)));

/** Return an event's description without the incarnation number. A master of an older version sends no names. */
export const describeEvent = (event: LogEvent): string => (event.message ?? event.text).replace(/ \(incarnation \d+\)/, "");

export const actorName = (event: LogEvent): string => (event.actor.startsWith("master:") ? "the pool" : (event.actor_name ?? event.actor));
