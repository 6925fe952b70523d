// The timeline: a slider over the event log, buttons that step through events, and the changes since the selected time.

import { useSignal } from "@preact/signals";
import { useMemo } from "preact/hooks";
import { pastRecords } from "../api/live";
import { useQuery } from "../use-query";
import { showDialog } from "../dialog";
import { IconButton } from "../icon";
import { pluralize } from "../model/view";
import { Badge } from "../severity";
import { formatInstant } from "../time";
import { changesSince } from "./changes-since";
import {
  fetchEventsBefore,
  findSignificantEvent,
  LATEST_SEQUENCE,
  significantEvents,
  type LogEvent,
} from "./log";
import { lastSequenceBefore } from "./search";
import { actorName, describeEvent } from "./sentences";
import { returnToPresent, isTimelineOpen, lastEvent, showMoment, shownTime } from "./moment";
import { lookUp } from "../untrusted";

const TIME_RANGES_S: Record<string, number> = {
  hour: 3_600,
  day: 86_400,
  week: 604_800,
  month: 2_592_000,
  year: 31_536_000,
};
const STEPS = 1_000;
/** The marks are those of the latest events, and of the last ones in each earlier slice of the range. */
const LATEST_EVENTS = 300;
const SLICES = 40;
const SLICE_EVENTS = 100;
/** The slider must be still for this long before the pool is queried. */
const DEBOUNCE_MS = 120;

/** Return the times of significant events since `start`. One response may cover only the last seconds of that range. */
async function fetchMarks(start: number): Promise<number[]> {
  const times: number[] = [];
  let [before, until] = [LATEST_SEQUENCE, Date.now()];
  const sliceMs = (until - start) / SLICES;
  for (;;) {
    const limit = before === LATEST_SEQUENCE ? LATEST_EVENTS : SLICE_EVENTS;
    const events = await fetchEventsBefore(before, limit);
    if (!events[0]) break;
    times.push(...significantEvents(events).map(({ time }) => Date.parse(time)));
    until = Math.min(Date.parse(events[0].time), until - sliceMs);
    const last = until > start && (await lastSequenceBefore(new Date(until)));
    if (!last) break;
    before = String(last + 1);
  }
  return [...new Set(times)].filter((time) => time >= start);
}

export function Timeline() {
  const range = useSignal("hour");
  const milliseconds = lookUp(TIME_RANGES_S, range.value)! * 1_000;
  const start = useMemo(() => Date.now() - milliseconds, [milliseconds]);
  const fractionOf = (time: number) => Math.max(0, Math.min(1, (time - start) / milliseconds));
  const marks = useQuery(() => fetchMarks(start), [start]);

  let timer = 0;
  function slide(step: number) {
    clearTimeout(timer);
    const moment = new Date(start + (step / STEPS) * milliseconds).toISOString();
    timer = setTimeout(() => showMoment(moment), DEBOUNCE_MS);
  }

  async function step(isForward: boolean) {
    // The events of one log record share their time, and the pool has no state between them.
    const { sequence = LATEST_SEQUENCE, time = "" } = lastEvent.peek() ?? {};
    const next = await findSignificantEvent(sequence, isForward, time);
    if (next && isTimelineOpen.value) showMoment(next.sequence); // unless the user has returned to the present meanwhile
  }

  return (
    <section class="card timeline" aria-label="Timeline">
      <div class="row">
        <select
          aria-label="Time range"
          value={range}
          onChange={(event) => (range.value = event.currentTarget.value)}
        >
          {Object.keys(TIME_RANGES_S).map((name) => (
            <option key={name} value={name}>
              last {name}
            </option>
          ))}
        </select>
        <IconButton icon="previous" label="Previous event" onClick={() => void step(false)} />
        <div class="slider">
          {marks?.map((time) => (
            <i key={time} style={{ left: `${100 * fractionOf(time)}%` }} />
          ))}
          <input
            type="range"
            aria-label="Point in time"
            aria-valuetext={shownTime.value ? formatInstant(shownTime.value) : "now"}
            max={STEPS}
            value={
              shownTime.value ? Math.round(STEPS * fractionOf(shownTime.value.getTime())) : STEPS
            }
            onInput={(event) => slide(Number(event.currentTarget.value))}
          />
        </div>
        <IconButton
          icon="next"
          label="Next event"
          disabled={!pastRecords.value}
          onClick={() => void step(true)}
        />
        {pastRecords.value && (
          <Badge tone="warning" icon="history">
            Viewing the past (read-only)
          </Badge>
        )}
        <button type="button" class="primary" onClick={returnToPresent}>
          Return to present
        </button>
      </div>
      {lastEvent.value && <MomentSummary event={lastEvent.value} />}
    </section>
  );
}

async function shareLink(): Promise<void> {
  const detail = "This link opens the current view as it was at the selected time.";
  await showDialog({
    title: "Share link",
    detail,
    confirmLabel: "Done",
    isNotice: true,
    text: { label: "Link", value: location.href },
  });
}

function MomentSummary({ event }: { event: LogEvent }) {
  const changes = changesSince();
  return (
    <div class="moment-summary">
      <p role="status">
        <strong>{formatInstant(new Date(event.time))}</strong> · {describeEvent(event)}{" "}
        <span class="detail">by {actorName(event)}</span>
      </p>
      <details>
        <summary>
          {changes.length === 0
            ? "No VMs have changed since then"
            : `${pluralize(changes.length, "VM")} ${changes.length === 1 ? "has" : "have"} changed since then`}
        </summary>
        <ul class="changes">
          {changes.map(({ name, change }) => (
            <li key={name + change}>
              <strong>{name}</strong> {change}
            </li>
          ))}
        </ul>
      </details>
      <button type="button" class="quiet" onClick={() => void shareLink()}>
        Share…
      </button>
    </div>
  );
}
