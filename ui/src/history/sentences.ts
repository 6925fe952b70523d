// Shows the audit log's sentences, which the pool writes to follow the actor's name in lower case.

import type { LogEvent } from "./log";

export const isSetting = (event: LogEvent) =>
  ["FieldSet", "MapKeySet", "MapKeyRemoved"].includes(event.type);

export const capitalize = (text: string): string => text.charAt(0).toUpperCase() + text.slice(1);

/** Return whether a sentence starts with a name that a user has chosen, whose case must not change. */
function startsWithName({ type, text }: LogEvent, sentence: string): boolean {
  if (
    type.startsWith("Task") ||
    /^(asked to|began an?|failed over|the|network interface) /.test(sentence)
  )
    return false;
  if (type === "AlertRaised") return !sentence.startsWith("alert: ");
  return text.startsWith("OpaqueRef:") || type === "MasterElected";
}

/** Return an event's description as a sentence of its own. */
export const describeEvent = (event: LogEvent): string =>
  startsWithName(event, event.message) ? event.message : capitalize(event.message);

/** Return the name of the user who asked for an event, or else of the host or program that caused it. */
export const actorName = ({ actor_name, initiator }: LogEvent): string =>
  initiator.startsWith("user:") ? initiator.slice("user:".length) : actor_name;
