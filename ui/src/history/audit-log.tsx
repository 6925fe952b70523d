// The audit log of one object or of the whole pool. New events appear automatically, also after a leader change.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { TextWithCode } from "../text-with-code";
import { formatClockSeconds, formatDay, formatDayHeading } from "../time";
import { fetchEventsAfter, fetchEventsBefore, LATEST_SEQUENCE, describeEvent, actorName, significantEvents, type Filter, type LogEvent } from "./log";
import { isPermitted, permissionError } from "../api/role";
import { reportFailure } from "../api/tasks";
import { showMoment } from "./moment";
import { Badge } from "../severity";

const PAGE_SIZE = 50;
const RETRY_DELAY_MS = 1_000;
/** Above these numbers of setting changes and of other events, an entry is collapsed. */
const SETTINGS_SHOWN = 2;
const OTHERS_SHOWN = 4;
const GROUPING_WINDOW_MS = 30_000;

/**
 * Watch the events that match the initial `filter`. Returns them newest first, or undefined until they are loaded, and a
 * function that loads earlier events if there are any.
 */
export function useAuditLog(filter: Filter) {
  const events = useSignal<LogEvent[] | null>(null);
  /** The sequence number of the oldest loaded event, or "" if there are no earlier events. */
  const oldest = useSignal("");

  useEffect(() => {
    const controller = new AbortController();
    void watchEvents(filter, controller.signal, (page) => {
      if (!events.peek()) rememberOldest(page);
      events.value = [...(events.peek() ?? []), ...significantEvents(page)];
    });
    return () => controller.abort();
  }, []);

  const rememberOldest = (page: LogEvent[]) => (oldest.value = page.length < PAGE_SIZE ? "" : page[0]!.sequence);

  async function loadMore() {
    const page = await fetchEventsBefore(oldest.peek(), PAGE_SIZE, filter);
    rememberOldest(page);
    events.value = [...significantEvents(page), ...(events.peek() ?? [])];
  }

  return { events: events.value?.toReversed(), onLoadMore: oldest.value ? () => void reportFailure("Load events", loadMore()) : undefined };
}

/** The audit log of one object, as a compact list for its panel. */
export function AuditLog({ filter }: { filter: Filter }) {
  const { events, onLoadMore } = useAuditLog(filter);
  if (!events) return <p class="detail">Loading events…</p>;
  return (
    <>
      <EventList events={events} />
      {onLoadMore && <button onClick={onLoadMore}>Load more</button>}
    </>
  );
}

/** One entry of the audit log: related events, and the event that gives the entry its time and actor. */
export interface Entry {
  events: LogEvent[];
  event: LogEvent;
  time: Date;
  /** "failure" or "denied" if the action did not succeed. */
  refusal?: string;
}

export const entriesOf = (all: LogEvent[]): Entry[] =>
  groupEvents(all).map((events) => {
    const event = events.findLast(({ part }) => part === "start") ?? events[0]!;
    return { events, event, time: new Date(event.time), refusal: events.find(({ outcome }) => outcome === "failure" || outcome === "denied")?.outcome };
  });

/** The time of an entry, as a button that shows the pool as it was after the entry. */
export function MomentButton({ entry: { events, event, time }, format }: { entry: Entry; format: (time: Date) => string }) {
  const last = Math.max(...events.map(({ sequence }) => Number(sequence)));
  return (
    <button class="moment" disabled={!isPermitted("session.look_back")} title={permissionError("session.look_back") || "Show the pool as it was after this event"} onClick={() => showMoment(String(last))}>
      <time dateTime={event.time}>{format(time)}</time>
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
          <li key={event.sequence} data-sequences={events.map((event) => event.sequence).join(" ")}>
            {isNewDay && <h4>{formatDayHeading(time)}</h4>}
            <MomentButton entry={entry} format={formatClockSeconds} />
            <span class="actor">{actorName(event)}</span>
            <span title={event.cause}>
              {refusal && <Badge tone="warning">{refusal}</Badge>}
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
  [...Map.groupBy(events, describeEvent)].map(([text, { length }]) => (length > 1 ? `${text}, ${length} times` : text));

/**
 * The text of one audit log entry: the result of an action, with its steps collapsed beneath it. For an operation on a
 * VM, and for events without a result, it lists the effects instead. Long lists are collapsed.
 */
export function EventSummary({ events: all }: { events: LogEvent[] }) {
  const results = all.filter(({ part }) => part === "result");
  const effects = all.filter((event) => !isRequest(event) && event.type !== "TaskSucceeded");
  if (results.length > 0 && !(all.some(isRequest) && effects.length > 0)) {
    const summary = [...new Set(results.map(describeEvent))].join("; ");
    const steps = describeEvents(all.filter(({ part }) => part === "step").toReversed());
    return steps.length === 0 ? <TextWithCode text={summary} /> : <details><summary>{summary}</summary>{steps.join("; ")}</details>;
  }
  const events = effects.length > 0 ? effects : all;
  const settings = describeEvents(events.filter(isSetting));
  const others = describeEvents(events.filter((event) => !isSetting(event)));
  const shown = others.length > OTHERS_SHOWN ? others.slice(0, 1) : others;
  const collapsed = [...others.slice(shown.length), ...settings];
  if (others.length === shown.length && settings.length <= (others.length ? 0 : SETTINGS_SHOWN)) return <TextWithCode text={[...others, ...settings].join("; ")} />;
  return (
    <details>
      <summary>{shown.join("; ") || `${settings.length} settings changed`}{others.length > shown.length && `; and ${others.length - shown.length} more`}</summary>
      {collapsed.join("; ")}
    </details>
  );
}

/** Return whether an event is a request for an operation on a host. Its effects follow as events of that host. */
const isRequest = ({ type }: LogEvent) => type === "OperationAccepted";

const isSetting = (event: LogEvent) => ["FieldSet", "MapKeySet", "MapKeyRemoved"].includes(event.type);

/** Group the events of each action. Neighbours are merged if they belong to one command, or are repetitions or setting changes by one actor. */
function groupEvents(events: LogEvent[]): LogEvent[][] {
  const groups: LogEvent[][] = [];
  for (const action of Map.groupBy(events, (event) => event.action ?? event.sequence).values()) {
    const previous = groups.at(-1)?.at(-1);
    const event = action[0]!;
    const isSimple = action.length === 1 && !groups.at(-1)?.some(({ part }) => part === "result");
    if (previous && isSimple && (previous.command_id === event.command_id || isSameSeries(previous, event))) groups.at(-1)!.push(event);
    else groups.push(action);
  }
  return groups;
}

/** Return whether one actor caused both events in quick succession, and they are identical or both change settings. */
function isSameSeries(a: LogEvent, b: LogEvent): boolean {
  const distance = Math.abs(Date.parse(a.time) - Date.parse(b.time));
  return ((isSetting(a) && isSetting(b)) || a.text === b.text) && a.actor === b.actor && distance < GROUPING_WINDOW_MS;
}

/**
 * Pass the latest page of events to `onEvents`, and then each new event exactly once, until
 * `abortSignal` fires or the filter's time range has ended. Failed requests are retried silently.
 */
async function watchEvents(filter: Filter, abortSignal: AbortSignal, onEvents: (page: LogEvent[]) => void): Promise<void> {
  let after = "";
  while (!abortSignal.aborted) {
    try {
      const page = after ? await fetchEventsAfter(after, PAGE_SIZE, filter, abortSignal) : await fetchEventsBefore(LATEST_SEQUENCE, PAGE_SIZE, filter);
      if (abortSignal.aborted) return;
      after = page.at(-1)?.sequence ?? (after || "0");
      onEvents(page);
      if (filter.until && Date.parse(filter.until) < Date.now()) return; // the time range has ended
    } catch {
      await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS)); // the header reports the lost connection
    }
  }
}
