// The audit log of one object or of the whole pool. New events appear automatically, also after a leader change.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { TextWithCode } from "../text-with-code";
import { formatClockSeconds, formatDay, formatDayHeading } from "../time";
import {
  fetchEventsAfter,
  fetchEventsBefore,
  fetchMainEventsBefore,
  LATEST_SEQUENCE,
  significantEvents,
  type Filter,
  type LogEvent,
} from "./log";
import { isPermitted, permissionError } from "../api/role";
import { reportFailure } from "../api/tasks";
import { actorName, describeEvent, isSetting } from "./sentences";
import { showMoment } from "./moment";
import { formatCount } from "../model/view";
import { Badge } from "../severity";

const PAGE_SIZE = 50;
/** Many events are hidden or merged. Further pages are loaded until there are ENTRIES_MIN entries, up to a limit. */
const ENTRIES_MIN = 25;
const EARLIER_PAGE_SIZE = 250;
const EARLIER_PAGES_MAX = 8;
const STEPS_MAX = 200;
const RETRY_DELAY_MS = 1_000;
const GROUPING_WINDOW_MS = 30_000;

interface Options {
  /** Whether earlier pages omit the steps of actions. An entry then loads its steps when it is expanded. */
  omitsSteps?: boolean;
  /** Returns whether the loaded events, oldest first, are sufficient. */
  isEnough?: (events: LogEvent[]) => boolean;
}

const hasEntries = (count: number) => (events: LogEvent[]) =>
  groupEvents(events.toReversed()).length >= count;

/**
 * Watch the events that match the initial `filter`. Returns them newest first, or undefined until they are loaded, and a
 * function that loads earlier events if there are any. Without permission, there are no events.
 */
export function useAuditLog(
  filter: Filter,
  { omitsSteps, isEnough = hasEntries(ENTRIES_MIN) }: Options = {},
) {
  const events = useSignal<LogEvent[] | null>(null);
  /** The sequence number of the oldest loaded event, or "" if there are no earlier events. */
  const oldest = useSignal("");
  const isLoading = useSignal(false);
  const { value: controller } = useSignal(new AbortController());

  useEffect(() => {
    if (!isPermitted("event.get_log")) {
      events.value = [];
      return;
    }
    void watchEvents(filter, controller.signal, (page) => {
      const isFirst = !events.peek();
      events.value = [...(events.peek() ?? []), ...significantEvents(page)];
      if (!isFirst) return;
      oldest.value = page.length < PAGE_SIZE ? "" : page[0]!.sequence;
      loadEarlier(isEnough).catch(() => undefined); // the button for more events remains
    });
    return () => controller.abort();
  }, []);

  async function loadEarlier(isDone: (events: LogEvent[]) => boolean) {
    if (isLoading.peek()) return;
    isLoading.value = true;
    try {
      for (
        let count = 0;
        count < EARLIER_PAGES_MAX &&
        oldest.peek() &&
        !controller.signal.aborted &&
        !isDone(events.peek()!);
        count++
      ) {
        const page = await (omitsSteps ? fetchMainEventsBefore : fetchEventsBefore)(
          oldest.peek(),
          EARLIER_PAGE_SIZE,
          filter,
        );
        oldest.value = page.length < EARLIER_PAGE_SIZE ? "" : page[0]!.sequence;
        events.value = [...significantEvents(page), ...events.peek()!];
      }
    } finally {
      isLoading.value = false;
    }
  }

  const loadMore = () =>
    void reportFailure(
      "Load events",
      loadEarlier(hasEntries(groupEvents(events.peek()!.toReversed()).length + ENTRIES_MIN)),
    );
  const isPending = isLoading.value && events.value?.length === 0;
  return {
    events: isPending ? undefined : events.value?.toReversed(),
    onLoadMore: oldest.value ? loadMore : undefined,
  };
}

/** The audit log of one object, as a compact list for its panel. */
export function AuditLog({ filter }: { filter: Filter }) {
  const { events, onLoadMore } = useAuditLog(filter);
  if (!events) return <p class="detail">Loading events…</p>;
  return (
    <>
      <EventList events={events} />
      {onLoadMore && (
        <button type="button" onClick={onLoadMore}>
          Load more
        </button>
      )}
    </>
  );
}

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
          <li key={event.sequence} data-sequences={events.map((event) => event.sequence).join(" ")}>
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
  const loaded = useSignal<LogEvent[]>();
  const all = events.toReversed();
  const main = mainEvents(all);
  const [summary, ...others] = describeMainEvents(main);
  const incomplete = all.find(
    ({ lacksSteps, outcome, type }) =>
      lacksSteps && (outcome === "requested" || type === "VmCreated"),
  );
  // A result or an effect repeats the request.
  const steps = describeEvents((loaded.value ?? all).filter((event) => !isRequest(event)));
  const collapsed = [...new Set([...others, ...steps])].filter((text) => text !== summary);
  if (collapsed.length === 0 && !incomplete) return <TextWithCode text={summary!} />;

  const loadSteps = async () =>
    (loaded.value ??= significantEvents(
      await fetchEventsBefore(LATEST_SEQUENCE, STEPS_MAX, { action: incomplete!.action! }),
    ));
  return (
    <details
      class="steps"
      onToggle={incomplete && (() => void reportFailure("Load events", loadSteps()))}
    >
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
        {collapsed.length === 0 && (
          <li>{loaded.value ? "No further events." : "Loading events…"}</li>
        )}
        {collapsed.length > STEPS_MAX / 2 && (
          <li>
            Run <code>vmpool log</code> for the complete list.
          </li>
        )}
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

/**
 * Pass the latest page of events to `onEvents`, and then each new event exactly once, until
 * `abortSignal` fires or the filter's time range has ended. Failed requests are retried silently.
 */
async function watchEvents(
  filter: Filter,
  abortSignal: AbortSignal,
  onEvents: (page: LogEvent[]) => void,
): Promise<void> {
  let after = "";
  while (!abortSignal.aborted) {
    try {
      const page = after
        ? await fetchEventsAfter(after, PAGE_SIZE, filter, abortSignal)
        : await fetchEventsBefore(LATEST_SEQUENCE, PAGE_SIZE, filter);
      if (abortSignal.aborted) return;
      after = page.at(-1)?.sequence ?? (after || "0");
      onEvents(page);
      if (filter.until && Date.parse(filter.until) < Date.now()) return; // the time range has ended
    } catch {
      await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS)); // the header reports the lost connection
    }
  }
}
