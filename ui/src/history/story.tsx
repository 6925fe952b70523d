// What happened, from the pool's log: to one object or to all. It goes on by itself, event after event, whoever leads.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { Said } from "../said";
import { formatClockSeconds, formatDay, formatDayHeading } from "../time";
import { endOf, eventsAfter, eventsBefore, NO_END, sentenceOf, whoDid, worthTelling, type Filter, type LogEvent } from "./log";
import { may, refusal } from "../api/role";
import { lookBack } from "./moment";

const SHOWN = 50;
const RETRY_MS = 1_000;
/** More settings that change together are folded, and more of other events. */
const SETTINGS_SHOWN = 2;
const OTHERS_SHOWN = 4;
const ROW_MS_MAX = 30_000;

export function Story({ wanted }: { wanted: Filter }) {
  const events = useSignal<LogEvent[] | null>(null);
  /** The first event that was read; "" once there is none before it. */
  const first = useSignal("");

  useEffect(() => {
    const closing = new AbortController();
    void follow(wanted, closing.signal, (found) => {
      if (!events.peek()) noteFirst(found);
      events.value = [...(events.peek() ?? []), ...worthTelling(found)];
    });
    return () => closing.abort();
  }, []);

  const noteFirst = (found: LogEvent[]) => (first.value = found.length < SHOWN ? "" : found[0]!.sequence);

  async function showEarlier() {
    const found = await eventsBefore(first.peek(), SHOWN, wanted);
    noteFirst(found);
    events.value = [...worthTelling(found), ...(events.peek() ?? [])];
  }

  if (!events.value) return <p class="detail">Reading the log…</p>;
  return (
    <>
      <Events events={events.value.toReversed()} />
      {first.value && <button onClick={() => void showEarlier()}>Earlier</button>}
    </>
  );
}

/** Events in the order in which they are given, with the day where it changes. */
export function Events({ events }: { events: LogEvent[] }) {
  if (events.length === 0) return <p class="detail">Nothing yet.</p>;
  let day = formatDay(new Date());
  return (
    <ol class="story">
      {withOutcomes(together(events)).map((events) => {
        const event = events.find(isOrder) ?? events[0]!;
        const last = Math.max(...events.map(({ sequence }) => Number(sequence)));
        const time = new Date(event.time);
        const isNewDay = formatDay(time) !== day;
        day = formatDay(time);
        return (
          <li key={event.sequence} data-sequences={events.map((event) => event.sequence).join(" ")}>
            {isNewDay && <h4>{formatDayHeading(time)}</h4>}
            <button class="moment" disabled={!may("session.look_back")} title={refusal("session.look_back") || "Show the pool as it was after that"} onClick={() => lookBack(String(last))}>
              <time dateTime={event.time}>{formatClockSeconds(time)}</time>
            </button>
            <span class="who">{whoDid(event)}</span>
            <span title={event.cause}>
              <What events={events} />
            </span>
          </li>
        );
      })}
    </ol>
  );
}

/** What happened; the same several times is told once. */
const sentencesOf = (events: LogEvent[]): string[] =>
  [...Map.groupBy(events, sentenceOf)].map(([text, { length }]) => (length > 1 ? `${text}, ${length} times` : text));

function What({ events: all }: { events: LogEvent[] }) {
  const outcome = all.filter((event) => !isOrder(event));
  const events = outcome.length > 0 ? outcome : all;
  const settings = sentencesOf(events.filter(isSetting));
  const others = sentencesOf(events.filter((event) => !isSetting(event)));
  const shown = others.length > OTHERS_SHOWN ? others.slice(0, 1) : others;
  const folded = [...others.slice(shown.length), ...settings];
  if (others.length === shown.length && settings.length <= (others.length ? 0 : SETTINGS_SHOWN)) return <Said text={[...others, ...settings].join("; ")} />;
  return (
    <details>
      <summary>{shown.join("; ") || `${settings.length} settings are changed`}{others.length > shown.length && `; and ${others.length - shown.length} more like it`}</summary>
      {folded.join("; ")}
    </details>
  );
}

/** Whether somebody has asked for something that a host does: what it did follows, as events of that host. */
const isOrder = ({ type }: LogEvent) => type === "OperationAccepted";

const isSetting = (event: LogEvent) => ["FieldSet", "MapKeySet", "MapKeyRemoved"].includes(event.type);

/** The events in groups of those that one command has caused, or who does the same or changes several settings in a row. */
function together(events: LogEvent[]): LogEvent[][] {
  const groups: LogEvent[][] = [];
  for (const event of events) {
    const last = groups.at(-1);
    if (last && (last[0]!.command_id === event.command_id || isInARow(last.at(-1)!, event))) last.push(event);
    else groups.push([event]);
  }
  return groups;
}

/** What somebody has ordered joins what came of it, which stands before it. */
function withOutcomes(groups: LogEvent[][]): LogEvent[][] {
  const byCommand = new Map(groups.map((group) => [group[0]!.command_id, group]));
  return groups.filter((group) => {
    const order = group.find(isOrder);
    const outcome = order && byCommand.get(endOf(order));
    if (!outcome || outcome === group) return true;
    outcome.push(...group);
    return false;
  });
}

function isInARow(one: LogEvent, other: LogEvent): boolean {
  const distance = Math.abs(Date.parse(one.time) - Date.parse(other.time));
  return ((isSetting(one) && isSetting(other)) || one.text === other.text) && one.actor === other.actor && distance < ROW_MS_MAX;
}

/** Give the last events, and from then on each new one exactly once. */
async function follow(wanted: Filter, closed: AbortSignal, give: (found: LogEvent[]) => void): Promise<void> {
  let after = "";
  while (!closed.aborted) {
    try {
      const found = after ? await eventsAfter(after, SHOWN, wanted, closed) : await eventsBefore(NO_END, SHOWN, wanted);
      if (closed.aborted) return;
      after = found.at(-1)?.sequence ?? (after || "0");
      give(found);
      if (wanted.until && Date.parse(wanted.until) < Date.now()) return; // no more can come
    } catch {
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS)); // the header says that the pool does not answer
    }
  }
}
