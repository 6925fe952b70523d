// The Activity view: the audit log with filters for user, category, outcome and date. The filters are part of the URL.

import "../main"; // see lazy.tsx
import { call } from "../api/xenapi";
import { Options, type Option } from "../form";
import { AuditLog } from "../history/audit-log";
import type { Filter, LogEvent } from "../history/log";
import { useQuery } from "../use-query";
import { route, updateRoute } from "./view";

const CATEGORIES = { authentication: "Authentication", authorization: "Authorization", "data-access": "Data access", change: "Change", system: "System" };
const OUTCOMES = { success: "Success", failure: "Failure", denied: "Denied", requested: "Requested" };

/** Return the event log filter for a whole day (YYYY-MM-DD, in local time). Any other text does not restrict the events. */
function dayFilter(day: string): Filter {
  const [start, end] = [new Date(`${day}T00:00`), new Date(`${day}T23:59:59.999`)]; // local time, not UTC
  return Number.isNaN(start.getTime()) ? {} : { since: start.toISOString(), until: end.toISOString() };
}

export function Activity() {
  const { actor = "", day = "", category = "", outcome = "" } = route.value;
  // Take the user names from the event log, because users in the masters' password files are not subjects of the pool.
  const events = useQuery(() => call<LogEvent[]>("event.get_log", { limit: "1000", bookkeeping: "false" }), []);
  const actors = [...new Set([actor, ...(events ?? []).map((event) => event.actor)])].filter((name) => name.startsWith("user:")).sort();
  return (
    <section class="stack" aria-label="Audit log">
      <div class="toolbar">
        <h2>Audit log</h2>
        <FilterSelect parameter="actor" label="user" options={[["", "All users"], ...actors.map((name): Option => [name, name.slice("user:".length)])]} />
        <FilterSelect parameter="category" label="category" options={[["", "All categories"], ...Object.entries(CATEGORIES)]} />
        <FilterSelect parameter="outcome" label="outcome" options={[["", "All outcomes"], ...Object.entries(OUTCOMES)]} />
        <input type="date" aria-label="Filter by date" value={day} onChange={(event) => updateRoute({ day: event.currentTarget.value })} />
      </div>
      <div class="card audit-log">
        <div class="event-headings" aria-hidden="true"><span>Time</span><span>Actor</span><span>Event</span></div>
        <AuditLog key={`${actor} ${day} ${category} ${outcome}`} filter={{ ...(actor && { actor }), ...(category && { category }), ...(outcome && { outcome }), ...dayFilter(day) }} />
      </div>
    </section>
  );
}

function FilterSelect({ parameter, label, options }: { parameter: "actor" | "category" | "outcome"; label: string; options: Option[] }) {
  return (
    <select aria-label={`Filter by ${label}`} value={route.value[parameter] ?? ""} onChange={(event) => updateRoute({ [parameter]: event.currentTarget.value })}>
      <Options of={options} />
    </select>
  );
}
