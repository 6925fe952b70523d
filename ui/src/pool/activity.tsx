// The Activity view: the audit log with filters for user and date.

import "../main"; // see lazy.tsx
import { useSignal } from "@preact/signals";
import { call } from "../api/xenapi";
import { useQuery } from "../use-query";
import type { Filter, LogEvent } from "../history/log";
import { AuditLog } from "../history/audit-log";

export function Activity() {
  return <AuditLogCard />;
}

/**
 * Return the event log filter for an actor ("user:NAME") and a whole day (YYYY-MM-DD, in local
 * time). An empty argument does not restrict the events.
 */
function buildFilter(actor: string, day: string): Filter {
  const filter: Filter = actor ? { actor } : {};
  if (!day) return filter;
  const start = new Date(`${day}T00:00`); // local time, not UTC
  return { ...filter, since: start.toISOString(), until: new Date(`${day}T23:59:59.999`).toISOString() };
}

const CATEGORIES = { authentication: "Authentication", authorization: "Authorization", "data-access": "Data access", change: "Change", system: "System" };
const OUTCOMES = { success: "Success", failure: "Failure", denied: "Denied", requested: "Requested" };

function AuditLogCard() {
  const actor = useSignal("");
  const day = useSignal("");
  const category = useSignal("");
  const outcome = useSignal("");
  // Take the user names from the event log, because users in the masters' password files are not subjects of the pool.
  const events = useQuery(() => call<LogEvent[]>("event.get_log", { limit: "1000", bookkeeping: "false" }), []);
  const names = [...new Set(events?.map(({ actor }) => actor).filter((actor) => actor.startsWith("user:")))].sort();
  return (
    <section class="card" aria-label="Audit log">
      <div class="row wrapping">
        <h2 class="grow">Audit log</h2>
        <select aria-label="Filter by user" value={actor} onChange={(event) => (actor.value = event.currentTarget.value)}>
          <option value="">All users</option>
          {names.map((name) => <option key={name} value={name}>{name.slice("user:".length)}</option>)}
        </select>
        <select aria-label="Filter by category" value={category} onChange={(event) => (category.value = event.currentTarget.value)}>
          <option value="">All categories</option>
          {Object.entries(CATEGORIES).map(([value, label]) => <option key={value} value={value}>{label}</option>)}
        </select>
        <select aria-label="Filter by outcome" value={outcome} onChange={(event) => (outcome.value = event.currentTarget.value)}>
          <option value="">All outcomes</option>
          {Object.entries(OUTCOMES).map(([value, label]) => <option key={value} value={value}>{label}</option>)}
        </select>
        <input type="date" aria-label="Filter by date" value={day} onChange={(event) => (day.value = event.currentTarget.value)} />
      </div>
      <AuditLog key={`${actor.value} ${day.value} ${category.value} ${outcome.value}`} filter={{ ...buildFilter(actor.value, day.value), category: category.value, outcome: outcome.value }} />
    </section>
  );
}
