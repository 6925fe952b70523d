// What happened in the pool: alerts, and who did what, on the day that somebody chooses.

import { useSignal } from "@preact/signals";
import { call } from "../api/xenapi";
import { useAnswer } from "../answer";
import type { Filter, LogEvent } from "../history/log";
import { Story } from "../history/story";
import { DismissAll, LatestAlerts } from "./messages";

export function Activity() {
  return (
    <div class="hosts settings-cards">
      <section class="card" aria-label="Alerts">
        <div class="row">
          <h2 class="spread">Alerts</h2>
          <DismissAll />
        </div>
        <LatestAlerts />
      </section>
      <People />
    </div>
  );
}

/** The pool's log, as far as it is about one person and one day. */
function wantedOf(actor: string, day: string): Filter {
  const wanted: Filter = actor ? { actor } : {};
  if (!day) return wanted;
  const begin = new Date(`${day}T00:00`); // here, not in UTC
  return { ...wanted, since: begin.toISOString(), until: new Date(`${day}T23:59:59.999`).toISOString() };
}

function People() {
  const actor = useSignal("");
  const day = useSignal("");
  // Beside those that the pool knows there are the users of the masters' password files.
  const events = useAnswer(() => call<LogEvent[]>("event.get_log", { limit: "1000", bookkeeping: "false" }), []);
  const names = [...new Set(events?.map(({ actor }) => actor).filter((actor) => actor.startsWith("user:")))].sort();
  return (
    <section class="card" aria-label="Who did what">
      <div class="row wrapping">
        <h2 class="spread">Who did what</h2>
        <select aria-label="Whose actions" value={actor} onChange={(event) => (actor.value = event.currentTarget.value)}>
          <option value="">everybody</option>
          {names.map((name) => <option key={name} value={name}>{name.slice("user:".length)}</option>)}
        </select>
        <input type="date" aria-label="On which day" value={day} onChange={(event) => (day.value = event.currentTarget.value)} />
      </div>
      <Story key={`${actor.value} ${day.value}`} wanted={wantedOf(actor.value, day.value)} />
    </section>
  );
}
