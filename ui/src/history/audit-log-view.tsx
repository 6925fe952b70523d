// The Audit log view, with filters for user, category, outcome and date. The filters are part of the URL.

import { call } from "../api/xenapi";
import { EmptyState } from "../card";
import { Checkbox, Options, type Option } from "../form";
import {
  entriesOf,
  EventSummary,
  MomentButton,
  RefusalBadge,
  useAuditLog,
  type Entry,
} from "./audit-log";
import type { Filter, LogEvent } from "./log";
import { actorName, describeEvent } from "./sentences";
import { DateField } from "../pickers";
import { Badge } from "../severity";
import { Table, type Column } from "../table";
import { formatInstant } from "../time";
import { useQuery } from "../use-query";
import { route, updateRoute } from "../model/view";
import { lookUp } from "../untrusted";

const CATEGORIES: Record<string, string> = {
  authentication: "Authentication",
  authorization: "Authorization",
  "data-access": "Data access",
  change: "Change",
  system: "System",
};
const OUTCOMES = {
  success: "Success",
  failure: "Failure",
  denied: "Denied",
  requested: "Requested",
};

/** Return the event log filter for a whole day (YYYY-MM-DD, in local time). Any other text does not restrict the events. */
function dayFilter(day: string): Filter {
  const [start, end] = [new Date(`${day}T00:00`), new Date(`${day}T23:59:59.999`)]; // local time, not UTC
  return Number.isNaN(start.getTime())
    ? {}
    : { since: start.toISOString(), until: end.toISOString() };
}

export function Activity() {
  const { actor = "", day = "", category = "", outcome = "", reads } = route.value;
  const withReads = !!reads || category === "data-access";
  // Take the user names from the event log, because users in the masters' password files are not subjects of the pool.
  const events = useQuery(
    () => call("event.get_log", { limit: "1000", bookkeeping: "false" }) as Promise<LogEvent[]>,
    [],
  );
  const actors = [...new Set([actor, ...(events ?? []).map((event) => event.actor)])]
    .filter((name) => name.startsWith("user:"))
    .sort();
  return (
    <section class="stack" aria-label="Audit log">
      <div class="toolbar filters">
        <FilterSelect
          parameter="actor"
          label="user"
          options={[
            ["", "All users"],
            ...actors.map((name): Option => [name, name.slice("user:".length)]),
          ]}
        />
        <FilterSelect
          parameter="category"
          label="category"
          options={[["", "All categories"], ...Object.entries(CATEGORIES)]}
        />
        <FilterSelect
          parameter="outcome"
          label="outcome"
          options={[["", "All outcomes"], ...Object.entries(OUTCOMES)]}
        />
        <DateField label="Filter by date" value={day} onPick={(day) => updateRoute({ day })} />
        <Checkbox
          checked={withReads}
          disabled={category === "data-access"}
          onChange={() => updateRoute({ reads: reads ? "" : "1" })}
        >
          Include audit log access
        </Checkbox>
      </div>
      <AuditTable
        key={`${actor} ${day} ${category} ${outcome} ${withReads}`}
        withReads={withReads}
        filter={{
          ...(actor && { actor }),
          ...(category && { category }),
          ...(outcome && { outcome }),
          ...dayFilter(day),
        }}
      />
    </section>
  );
}

const categoryOf = ({ event }: Entry) => lookUp(CATEGORIES, event.category) ?? "";

const COLUMNS: Column<Entry>[] = [
  {
    label: "Event",
    kind: "prose",
    cell: ({ events, event, refusal }) => (
      <div title={event.cause}>
        {refusal && <RefusalBadge refusal={refusal} />}
        <EventSummary events={events} />
      </div>
    ),
  },
  {
    label: "Category",
    needs: "wide",
    value: categoryOf,
    cell: (entry) => categoryOf(entry) && <Badge>{categoryOf(entry)}</Badge>,
  },
  { label: "Actor", value: ({ event }) => actorName(event) },
  {
    label: "Time",
    kind: "numeric",
    value: ({ event }) => Number(event.sequence),
    cell: (entry) => <MomentButton entry={entry} format={formatInstant} />,
  },
];

/** The entries that match `filter`. Sorting and the search apply to the entries that have been loaded. */
function AuditTable({ filter, withReads }: { filter: Filter; withReads: boolean }) {
  const { events, onLoadMore } = useAuditLog(filter, {
    withReads,
    omitsSteps: !(filter.actor || filter.category || filter.outcome),
  });
  if (!events) return <p class="detail">Loading events…</p>;
  return (
    <Table
      label="Events"
      rows={entriesOf(events)}
      columns={COLUMNS}
      keyOf={({ event }) => event.sequence}
      nameOf={({ event }) => describeEvent(event)}
      searchText={({ events, event }) =>
        `${actorName(event)} ${events.map(describeEvent).join(" ")}`
      }
      onLoadMore={onLoadMore}
      empty={
        <EmptyState icon="activity" title="No events">
          No event matches the filters.
        </EmptyState>
      }
    />
  );
}

function FilterSelect({
  parameter,
  label,
  options,
}: {
  parameter: "actor" | "category" | "outcome";
  label: string;
  options: Option[];
}) {
  return (
    <select
      aria-label={`Filter by ${label}`}
      value={route.value[parameter] ?? ""}
      onChange={(event) => updateRoute({ [parameter]: event.currentTarget.value })}
    >
      <Options of={options} />
    </select>
  );
}
