// A compact list of events, for the explanation of an object's state.

import { TextWithCode } from "../text-with-code";
import { formatClockSeconds, formatDay, formatDayHeading } from "../time";
import type { LogEvent } from "./log";
import { isPermitted, permissionError } from "../api/role";
import { actorName, describeEvent, isSetting } from "./sentences";
import { showMoment } from "./moment";
import { formatCount } from "../model/view";
import { Badge } from "../severity";

const STEPS_MAX = 200;
const GROUPING_WINDOW_MS = 30_000;

/** One entry of the audit log: related events, and the event that gives the entry its time and actor. */
type Entry = {
  events: LogEvent[];
  event: LogEvent;
  time: Date;
  /** "failure" or "denied" if the action did not succeed. */
  refusal?: string;
};

const entriesOf = (all: LogEvent[]): Entry[] =>
  groupEvents(all).map((events) => {
    const event = events.findLast(({ part }) => part === "start") ?? events[0]!;
    return {
      events,
      event,
      time: new Date(event.time),
      refusal: events.find(({ outcome }) => outcome === "failure" || outcome === "denied")?.outcome,
    };
  });

/** The time of an entry, as a button that shows the pool as it was after the entry. */
export function MomentButton({
  event,
  last,
  format,
}: {
  event: LogEvent;
  last: number;
  format: (time: Date) => string;
}) {
  return (
    <button
      type="button"
      class="moment"
      disabled={!isPermitted("session.create_historical")}
      title={
        permissionError("session.create_historical") || "Show the pool as it was after this event"
      }
      onClick={() => showMoment(String(last))}
    >
      <time dateTime={event.time}>{format(new Date(event.time))}</time>
    </button>
  );
}

/**
 * A list of events, which must be given newest first, with a heading wherever the date changes.
 * Related events are merged into one entry. Each entry shows its actor, its summary and its time,
 * which is a button that shows the pool as it was after the entry.
 */
export function EventList({ events }: { events: LogEvent[] }) {
  if (events.length === 0) return <p class="detail">No events.</p>;
  let day = formatDay(new Date());
  return (
    <ol class="event-list">
      {entriesOf(events).map((entry) => {
        const { events, event, time, refusal } = entry;
        const isNewDay = formatDay(time) !== day;
        day = formatDay(time);
        return (
          <li key={event.sequence}>
            {isNewDay && <h4>{formatDayHeading(time)}</h4>}
            <MomentButton
              event={event}
              last={Math.max(...events.map(({ sequence }) => Number(sequence)))}
              format={formatClockSeconds}
            />
            <span class="actor">{actorName(event)}</span>
            <span title={event.cause}>
              {refusal && <RefusalBadge refusal={refusal} />}
              <EventSummary events={events} />
            </span>
          </li>
        );
      })}
    </ol>
  );
}

/** Describe events. Identical descriptions are merged and counted. */
const describeEvents = (events: LogEvent[]): string[] =>
  [...Map.groupBy(events, describeEvent)].map(([text, { length }]) =>
    length > 1 ? `${text}, ${formatCount(length)} times` : text,
  );

export const RefusalBadge = ({ refusal }: { refusal: string }) => (
  <Badge tone="warning">{refusal === "failure" ? "failed" : refusal}</Badge>
);

/**
 * Return the events that summarize an entry, whose events are given oldest first. In order of preference, these are its
 * results, the changes that started it, its effects, and the request that has had no effect yet.
 */
function mainEvents(all: LogEvent[]): LogEvent[] {
  const effects = all.filter((event) => !isRequest(event));
  const candidates = [
    all.filter(({ part }) => part === "result"),
    effects.filter(({ part, category }) => part === "start" && category !== "system"),
    effects.filter((event) => !isSetting(event)),
    effects,
  ];
  return candidates.find(({ length }) => length > 0) ?? all;
}

const HEADLINE_SETTINGS_MAX = 8;

/** Describe the main events. No single one represents many settings of one object, such as those of a new VM. */
function describeMainEvents(main: LogEvent[]): string[] {
  const { object_ref, object_name } = main[0]!;
  const settings = main.filter((event) => isSetting(event) && event.object_ref === object_ref);
  return settings.length > HEADLINE_SETTINGS_MAX && isSetting(main[0]!)
    ? [`Configured ${object_name}`]
    : describeEvents(main);
}

/** The text of one audit log entry: one sentence, with the other events collapsed beneath it. */
function EventSummary({ events }: { events: LogEvent[] }) {
  const all = events.toReversed();
  const main = mainEvents(all);
  const [summary, ...others] = describeMainEvents(main);
  // A result or an effect repeats the request.
  const steps = describeEvents(all.filter((event) => !isRequest(event)));
  const collapsed = [...new Set([...others, ...steps])].filter((text) => text !== summary);
  if (collapsed.length === 0) return <TextWithCode text={summary!} />;
  return (
    <details class="steps">
      <summary>
        <TextWithCode text={summary!} />{" "}
        <span class="detail">
          {others.length > 0 ? `and ${formatCount(others.length)} more` : "Details"}
        </span>
      </summary>
      <ul>
        {collapsed.slice(-STEPS_MAX).map((text) => (
          <li key={text}>
            <TextWithCode text={text} />
          </li>
        ))}
      </ul>
    </details>
  );
}

/** Return whether an event is a request for an operation on a host. Its effects follow as events of that host. */
const isRequest = ({ type, outcome }: LogEvent) =>
  type === "OperationAccepted" || outcome === "requested";

/**
 * Group the events of each action. Neighbours are merged if they belong to one command, or are
 * repetitions or setting changes by one actor. Events of different VMs are never merged.
 */
function groupEvents(events: LogEvent[]): LogEvent[][] {
  const groups: LogEvent[][] = [];
  for (const action of Map.groupBy(events, (event) => event.action).values()) {
    const previous = groups.at(-1)?.at(-1);
    const event = action[0]!;
    const isSimple = action.length === 1 && !groups.at(-1)?.some(({ part }) => part === "result");
    if (
      previous &&
      isSimple &&
      !(event.vm_ref && groups.at(-1)!.some(({ vm_ref }) => vm_ref && vm_ref !== event.vm_ref)) &&
      (previous.command_id === event.command_id || isSameSeries(previous, event))
    )
      groups.at(-1)!.push(event);
    else groups.push(action);
  }
  return groups;
}

/** Return whether one actor caused both events in quick succession, and they are identical or change one object. */
function isSameSeries(a: LogEvent, b: LogEvent): boolean {
  const distance = Math.abs(Date.parse(a.time) - Date.parse(b.time));
  return (
    ((isSetting(a) && isSetting(b) && a.object_ref === b.object_ref) || a.text === b.text) &&
    a.actor === b.actor &&
    distance < GROUPING_WINDOW_MS
  );
}
