// Explains an object's state: the events that led to it, who caused them, and what to do. The pool derives this from
// its event log.

import { computed } from "@preact/signals";
import type { Ref } from "../api/records";
import { isPermitted } from "../api/role";
import { callAt } from "../api/xenapi";
import { useQuery } from "../use-query";
import { statusesKey } from "../host/unresponsive";
import { hosts, route } from "../model/view";
import { SeverityIcon } from "../severity";
import { formatMoment, formatTimeOrDate } from "../time";
import type { LogEvent } from "./log";
import { EventList } from "./audit-log";
import { showDialog } from "../dialog";

/** An event that led to a state. If the event log has no such event, only `state` and `advice` are set. */
type StateReason = Partial<LogEvent> & {
  state: string;
  advice: string;
  topic?: string;
  /** `state` without its countdown, if it has one. Explanations are not refreshed every second. */
  stable_state?: string;
  /** `state` without the object's name, which the panel or card already shows, and without its time. */
  short_state?: string;
  short_state_time?: string;
};

/** A value that changes with the conditions of any host. */
const conditionsKey = computed(() =>
  hosts.value.flatMap((host) => host.problems.map(({ text }) => host.ref + text)).join(),
);

interface Props {
  of: Ref;
  /** The object's displayed state. The explanation is fetched again when this value changes. */
  stateKey?: unknown;
  /** Show only the reasons with one of these topics (`Topic` in core/explain/reason_types.py). */
  topics?: string[];
  isOpen?: boolean;
}

/**
 * The pool's explanation of the state of the object `of`, with one collapsible section per state.
 * It refers to the selected point in time, if any. With `isOpen`, the sections start expanded, and
 * an empty result is shown as a notice that the state has changed.
 */
export function Explanation({ of, stateKey, topics, isOpen }: Props) {
  const moment = route.value.moment ?? "";
  const all = useQuery(
    () => callAt(moment, "event.get_reasons", of) as Promise<StateReason[]>,
    [of, moment, stateKey, statusesKey.value, conditionsKey.value],
  );
  const reasons = all
    ?.map((entry) => ({ ...entry, state: entry.stable_state ?? entry.state }))
    .filter(({ topic = "" }) => !topics || topics.includes(topic));

  if (isOpen && reasons?.length === 0)
    return <p class="detail">The state has changed in the meantime.</p>;
  return (
    <>
      {[...Map.groupBy(reasons ?? [], (entry) => entry.state).values()].map((entries) => (
        <Reason key={entries[0]!.state} entries={entries} isOpen={isOpen} />
      ))}
    </>
  );
}

function Reason({ entries, isOpen }: { entries: StateReason[]; isOpen?: boolean }) {
  const { state, advice, topic, short_state: shortState, short_state_time: time } = entries[0]!;
  const events = entries.filter(
    (event): event is StateReason & LogEvent => event.sequence !== undefined,
  );
  const since = events[0] && formatTimeOrDate(new Date(events[0].time));
  return (
    <details class="explanation" open={isOpen}>
      <summary>
        {topic?.startsWith("host_condition:") && <SeverityIcon tone="warning" />}
        {shortState ?? state}
        {time && `: ${formatMoment(new Date(time))}`}
        {since && !time && <span class="detail"> · since {since}</span>}
        {!isOpen && (
          <>
            {" "}
            <span class="link">Explain</span>
          </>
        )}
      </summary>
      {events[0] && <EventList events={events} />}
      <p>{advice}</p>
    </details>
  );
}

/**
 * An "Explain" link for the object `of` that opens the explanation in a dialog. `about` is its
 * subject. Renders nothing if the user may not call event.get_reasons.
 */
export function ExplainLink({ of, about, topics }: { of: Ref; about: string; topics?: string[] }) {
  if (!isPermitted("event.get_reasons")) return null;
  const open = () =>
    void showDialog({
      title: about,
      detail: <Explanation of={of} topics={topics} isOpen />,
      confirmLabel: "Close",
      isNotice: true,
      isWide: true,
    });
  return (
    <button type="button" class="explain" aria-label={`Explain: ${about}`} onClick={open}>
      Explain
    </button>
  );
}
