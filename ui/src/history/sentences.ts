// Adapts the audit log's sentences to the web UI. The pool writes them for the CLI and for exports, where they follow the
// actor's name in lower case and use XenAPI's field names.

import type { LogEvent } from "./log";
import { lookUp } from "../untrusted";

/** The names of fields. Any other field is shown with spaces in place of its underscores. */
const FIELD_LABELS: Record<string, string> = {
  name_label: "name",
  name_description: "description",
  affinity: "preferred host",
  order: "start order",
  tags: "tag list",
  is_a_template: "template flag",
  default_SR: "default storage",
  ha_restart_priority: "HA restart priority",
  ha_host_failures_to_tolerate: "number of tolerated host failures",
  ha_allow_overcommit: "HA overcommit option",
  memory_static_max: "memory size",
  memory_static_min: "lowest memory size",
  memory_dynamic_max: "dynamic memory maximum",
  memory_dynamic_min: "dynamic memory minimum",
  VCPUs_at_startup: "number of CPUs",
  VCPUs_max: "maximum number of CPUs",
  actions_after_crash: "action after a crash",
  actions_after_reboot: "action after a reboot",
  actions_after_shutdown: "action after a shutdown",
  HVM_boot_params: "boot option",
  blocked_operations: "block on",
  platform: "platform option",
  other_config: "setting",
};

export const isSetting = (event: LogEvent) =>
  ["FieldSet", "MapKeySet", "MapKeyRemoved"].includes(event.type);

export const capitalize = (text: string): string => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Reword "FIELD of OBJECT was ..." and "FIELD:KEY of OBJECT was ...". A sentence about a map may
 * have several such parts.
 */
function describeSetting(sentence: string): string {
  const field = /^\w+/.exec(sentence)?.[0] ?? "";
  const label = lookUp(FIELD_LABELS, field) ?? field.replaceAll("_", " ");
  return sentence
    .replace(new RegExp(`(^|; )${field}(:| (?=of ))`, "g"), `$1the ${label} `)
    .replace(' was changed from "" to ', " was set to ");
}

/** Return whether a sentence starts with a name that a user has chosen, whose case must not change. */
function startsWithName({ type, text }: LogEvent, sentence: string): boolean {
  if (type.startsWith("Task") || /^(asked to|the|network interface) /.test(sentence)) return false;
  return text.startsWith("OpaqueRef:") || type === "MasterElected";
}

/** Return an event's description without the incarnation number. */
export function describeEvent(event: LogEvent): string {
  const message = event.message.replace(/ \(incarnation \d+\)/, "");
  const sentence = isSetting(event) ? describeSetting(message) : message;
  return startsWithName(event, sentence) ? sentence : capitalize(sentence);
}

/** Return the name of the user who asked for an event, or else of the host or program that caused it. */
export function actorName({ actor, actor_name, initiator }: LogEvent): string {
  if (initiator.startsWith("user:")) return initiator.slice("user:".length);
  if (actor.startsWith("master:")) return "the pool";
  return actor_name;
}
