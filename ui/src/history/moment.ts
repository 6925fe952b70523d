// Shows the pool at an earlier point in time. A historical session (session.create_historical) responds like any other.

import { computed, effect, signal } from "@preact/signals";
import { pastRecords, loadHistoricalRecords } from "../api/live";
import { reportError } from "../api/tasks";
import { call } from "../api/xenapi";
import type { LogEvent } from "./log";
import { updateRoute, route } from "../model/view";
import { findSignificantEvent } from "./log";

/**
 * The last significant event at the selected point in time. Null while the present is shown, or if
 * no such event was found.
 */
export const lastEvent = signal<LogEvent | null>(null);

/** Whether the timeline is open. */
export const isTimelineOpen = signal(false);

export const shownTime = computed(() => (lastEvent.value ? new Date(lastEvent.value.time) : null));

/** Aborted when another point in time is selected. */
let loadController = new AbortController();

/**
 * Show the pool at `moment`, an ISO 8601 time or an event's sequence number. The URL includes it, so it can be shared.
 */
export const showMoment = (moment: string): void => updateRoute({ moment });

export function returnToPresent(): void {
  isTimelineOpen.value = false;
  updateRoute({ moment: "" });
}

const selectedMoment = computed(() => route.value.moment ?? "");
effect(() => void loadMoment(selectedMoment.value));

async function loadMoment(moment: string): Promise<void> {
  loadController.abort();
  loadController = new AbortController();
  const abortSignal = loadController.signal;
  if (!moment) {
    pastRecords.value = null;
    lastEvent.value = null;
    return;
  }
  isTimelineOpen.value = true;
  try {
    const session = await call("session.create_historical", moment);
    const { tables, sequence, loadRemaining } = await loadHistoricalRecords(session, abortSignal);
    const event = await findSignificantEvent(String(sequence + 1));
    // The user has selected another point in time meanwhile, for example by dragging the slider.
    if (abortSignal.aborted) return;
    pastRecords.value = tables;
    lastEvent.value = event ?? null;
    await loadRemaining();
  } catch (error) {
    if (abortSignal.aborted) return;
    reportError("Load history", error);
    updateRoute({ moment: lastEvent.peek()?.sequence ?? "" });
  }
}
