// The rows of the Audit log view. An action's steps, and routine work, are loaded when they are expanded.

import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { errorMessage } from "../api/errors";
import { reportFailure } from "../api/tasks";
import { EmptyState } from "../card";
import { formatCount } from "../model/view";
import { Badge, Notice } from "../severity";
import { Table, type Column } from "../table";
import { TextWithCode } from "../text-with-code";
import { formatInstant } from "../time";
import { lookUp } from "../untrusted";
import { MomentButton, RefusalBadge } from "./audit-log";
import { fetchEventsBefore, LATEST_SEQUENCE, significantEvents, type Filter } from "./log";
import { keyOf, search, useSearch, type Action, type Routine, type Row } from "./search";
import { actorName, describeEvent } from "./sentences";

export const CATEGORIES: Record<string, string> = {
  authentication: "Authentication",
  authorization: "Authorization",
  "data-access": "Data access",
  change: "Change",
  system: "System",
};
const LINES_MAX = 200;

const ofAction =
  <Value,>(read: (action: Action) => Value) =>
  (row: Row) =>
    row.row === "action" ? read(row) : "";

const describeRoutine = ({ count, is_complete }: Routine): string =>
  `${formatCount(Number(count))}${is_complete === "true" ? "" : " or more"} routine ${count === "1" ? "action" : "actions"}`;

const columnsFor = (filter: Filter): Column<Row>[] => [
  {
    label: "Event",
    kind: "prose",
    cell: (row) =>
      row.row === "action" ? <Headline action={row} /> : <RoutineWork row={row} filter={filter} />,
  },
  {
    label: "Category",
    needs: "wide",
    cell: ofAction(({ category }) => <Badge>{lookUp(CATEGORIES, category) ?? category}</Badge>),
  },
  { label: "Actor", cell: ofAction(actorName) },
  {
    label: "Time",
    kind: "numeric",
    cell: ofAction((action) => (
      <MomentButton event={action} last={Number(action.last)} format={formatInstant} />
    )),
  },
];

export function AuditTable({ filter }: { filter: Filter }) {
  const { page, error, loadMore } = useSearch(filter);
  if (error)
    return (
      <Notice role="alert" tone="warning">
        {errorMessage(error)}
      </Notice>
    );
  if (!page) return <p class="detail">Loading events…</p>;
  const { before, is_cut_short, note } = page.end;
  const isCutShort = is_cut_short === "true";
  return (
    <>
      {note && <Notice tone="warning">Names may be missing: {note}</Notice>}
      {isCutShort && (
        <Notice role="status" tone="warning">
          The search was cut short. Select Show more to search earlier events.
        </Notice>
      )}
      <Table
        label="Events"
        rows={page.rows}
        columns={columnsFor(filter)}
        keyOf={keyOf}
        nameOf={(row) => (row.row === "action" ? describeEvent(row) : describeRoutine(row))}
        search={(rows) => rows}
        onLoadMore={before ? () => void reportFailure("Load events", loadMore()) : undefined}
        empty={
          <EmptyState icon="activity" title={isCutShort ? "No events so far" : "No events"}>
            No {isCutShort && "recent "}event matches the filters.
          </EmptyState>
        }
      />
    </>
  );
}

export function Headline({ action }: { action: Action }) {
  const text = describeEvent(action);
  const matching = action.steps.map(describeEvent);
  const hasSteps =
    action.last !== action.action || /Accepted$|^Vm(Created|Destroyed)$/.test(action.type);
  const loadSteps = async () => {
    const events = await fetchEventsBefore(LATEST_SEQUENCE, LINES_MAX, { action: action.action });
    // A long headline omits some of a request's changes or results.
    const steps = significantEvents(events).filter(
      ({ part, sequence, message }) =>
        part === "step" || (sequence !== action.action && !action.message.includes(message)),
    );
    return steps.map(describeEvent);
  };
  return (
    <div title={action.cause}>
      {["failure", "denied"].includes(action.outcome) && <RefusalBadge refusal={action.outcome} />}
      {hasSteps ? (
        <Expander load={loadSteps} matching={matching}>
          <TextWithCode text={text} />
        </Expander>
      ) : (
        <TextWithCode text={text} />
      )}
    </div>
  );
}

export function RoutineWork({ row, filter }: { row: Routine; filter: Filter }) {
  const load = async () => {
    const range = { after: row.after, before: row.before, routine: "only" };
    const actions = (await search({ ...filter, ...range }, LINES_MAX)).rows as Action[];
    return actions.map((x) => `${formatInstant(new Date(x.time))}: ${describeEvent(x)}`);
  };
  return (
    <Expander load={load}>
      <span class="detail">{describeRoutine(row)}</span>
    </Expander>
  );
}

/** A summary that expands to the lines of `load`. With `matching` lines, it is expanded and shows those. */
function Expander({
  load,
  matching = [],
  children,
}: {
  load: () => Promise<string[]>;
  matching?: string[];
  children: ComponentChildren;
}) {
  const loaded = useSignal<string[]>();
  const lines = matching.length > 0 ? matching.slice(-LINES_MAX) : loaded.value;
  const refresh = async () => (loaded.value = await load());
  return (
    <details
      class="steps"
      open={matching.length > 0 || undefined}
      onToggle={({ currentTarget }) => {
        if (currentTarget.open && matching.length === 0)
          void reportFailure("Load events", refresh());
      }}
    >
      <summary>{children}</summary>
      <ul>
        {[...new Set(lines)].map((text) => (
          <li key={text}>
            <TextWithCode text={text} />
          </li>
        ))}
        {!lines?.length && <li>{lines ? "No further events." : "Loading events…"}</li>}
        {lines?.length === LINES_MAX && (
          <li>
            Run <code>vmpool audit --steps --routine</code> for the complete list.
          </li>
        )}
      </ul>
    </details>
  );
}
