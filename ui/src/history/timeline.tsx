// The controls of time: a slider over the log, its events one by one, and what has changed since.

import { useSignal } from "@preact/signals";
import { useMemo } from "preact/hooks";
import { past } from "../api/live";
import { useAnswer } from "../answer";
import { ask } from "../ask";
import { formatInstant } from "../time";
import { changesSince } from "./changes-since";
import { eventsAfter, eventsBefore, NO_END, sentenceOf, whoDid, worthTelling, type LogEvent } from "./log";
import { backToNow, isLookingBack, lastEvent, lookBack, shownTime } from "./moment";

const SPANS: Record<string, number> = { hour: 3_600, day: 86_400, week: 604_800, month: 2_592_000, year: 31_536_000 };
const STEPS = 1_000;
const MARKS_MAX = 300;
/** So long a slider must rest before the pool is asked. */
const REST_MS = 120;
const NEAR = 20;

export function Timeline() {
  const span = useSignal("hour");
  const milliseconds = SPANS[span.value]! * 1_000;
  const begin = useMemo(() => Date.now() - milliseconds, [milliseconds]);
  const shareOf = (time: number) => Math.max(0, Math.min(1, (time - begin) / milliseconds));
  const marks = useAnswer(() => eventsBefore(NO_END, MARKS_MAX, { since: new Date(begin).toISOString() }).then(worthTelling), [begin]);

  let waiting = 0;
  function slide(step: number) {
    clearTimeout(waiting);
    const moment = new Date(begin + (step / STEPS) * milliseconds).toISOString();
    waiting = setTimeout(() => lookBack(moment), REST_MS);
  }

  async function step(isForward: boolean) {
    const at = lastEvent.peek()?.sequence ?? NO_END;
    const next = isForward ? worthTelling(await eventsAfter(at, NEAR))[0] : worthTelling(await eventsBefore(at, NEAR)).at(-1);
    if (next && isLookingBack.value) lookBack(next.sequence); // unless somebody has gone back to now since
  }

  return (
    <section class="card timeline" aria-label="Time">
      <div class="row">
        <select aria-label="Span" value={span} onChange={(event) => (span.value = event.currentTarget.value)}>
          {Object.keys(SPANS).map((name) => <option key={name} value={name}>last {name}</option>)}
        </select>
        <button aria-label="Event before" onClick={() => void step(false)}>‹</button>
        <div class="slider">
          {marks?.map((event) => (
            <i key={event.sequence} style={{ left: `${100 * shareOf(Date.parse(event.time))}%` }} />
          ))}
          <input
            type="range"
            aria-label="Moment"
            aria-valuetext={shownTime.value ? formatInstant(shownTime.value) : "now"}
            max={STEPS}
            value={shownTime.value ? Math.round(STEPS * shareOf(shownTime.value.getTime())) : STEPS}
            onInput={(event) => slide(Number(event.currentTarget.value))}
          />
        </div>
        <button aria-label="Event after" disabled={!past.value} onClick={() => void step(true)}>›</button>
        {past.value && <button onClick={() => void tellAddress()}>Share…</button>}
        <button class="primary" onClick={backToNow}>Back to now</button>
      </div>
      {lastEvent.value && <Then event={lastEvent.value} />}
    </section>
  );
}

async function tellAddress(): Promise<void> {
  const detail = "Who opens it sees the pool as it was at this moment, with what is open here.";
  await ask({ title: "Address of this moment", detail, verb: "Done", isNotice: true, text: { label: "Address", value: location.href } });
}

function Then({ event }: { event: LogEvent }) {
  const changes = changesSince();
  return (
    <>
      <p role="status">
        <strong>{formatInstant(new Date(event.time))}</strong> {whoDid(event)}: {sentenceOf(event)}
      </p>
      <details>
        <summary>{changes.length === 0 ? "All VMs are as they are now" : `${changes.length} ${changes.length === 1 ? "VM has" : "VMs have"} changed since`}</summary>
        <ul class="changes">
          {changes.map(({ name, change }) => <li key={name + change}><strong>{name}</strong> {change}</li>)}
        </ul>
      </details>
    </>
  );
}
