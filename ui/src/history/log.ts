// Reads the pool's event log with event.get_log: what happened, who did it and why.

import { POLL_TIMEOUT_MS, LONG_POLL_S } from "../api/live";
import { call, callWithDeadline, NULL_REF } from "../api/xenapi";
import { hosts, nameOf } from "../pool/view";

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

/** Return the last `limit` events of one type since a time, oldest first. */
export const fetchEventsOfType = (type: string, since: Date, limit: number) =>
  call<LogEvent[]>("event.get_log", { type, since: since.toISOString(), before: LATEST_SEQUENCE, limit: String(limit), bookkeeping: "true" });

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

/** Replace the references in a text by the current names of their objects. */
const withNames = (text: string): string => text.replace(/OpaqueRef:[\w-]+/g, (ref) => (ref === NULL_REF ? "none" : nameOf(ref) || "an unnamed or deleted object"));

/** Return an event's description without the incarnation number. A master of an older version sends no names. */
export const describeEvent = (event: LogEvent): string => (event.message ?? withNames(event.text)).replace(/ \(incarnation \d+\)/, "");

export function actorName({ actor, actor_name }: LogEvent): string {
  if (actor.startsWith("master:")) return "the pool";
  const name = actor.replace(/^\w+:/, "");
  return actor_name ?? hosts.value.find(({ uuid }) => uuid === name)?.name_label ?? name;
}
