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
import { readPages, significantEvents, type Filter } from "./log";
import { keyOf, searchAtLeast, useSearch, type Action, type Routine, type Row } from "./search";
import { actorName, describeEvent } from "./sentences";

export const CATEGORIES: Record<string, string> = {
  authentication: "Authentication",
  authorization: "Authorization",
  "data-access": "Data access",
  change: "Change",
  system: "System",
};
const FIRST_LINES = 200;

/** The first lines of an expander, and whether further ones may follow. */
type Lines = { texts: string[]; hasMore: boolean };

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
  const matching = [...new Set(action.steps.map(describeEvent))];
  const hasSteps =
    action.last !== action.action || /Accepted$|^Vm(Created|Destroyed)$/.test(action.type);
  const loadSteps = async (count: number): Promise<Lines> => {
    const texts = new Set<string>();
    for await (const page of readPages("after", "0", count, { action: action.action })) {
      // A long headline omits some of a request's changes or results.
      const steps = significantEvents(page).filter(
        ({ part, sequence, message }) =>
          part === "step" || (sequence !== action.action && !action.message.includes(message)),
      );
      for (const step of steps) texts.add(describeEvent(step));
      if (texts.size > count) break;
    }
    return { texts: [...texts], hasMore: texts.size > count };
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
  const load = async (count: number): Promise<Lines> => {
    const range = { after: row.after, before: row.before, routine: "only" };
    const { rows, end } = await searchAtLeast({ ...filter, ...range }, count);
    const describe = (x: Action) => `${formatInstant(new Date(x.time))}: ${describeEvent(x)}`;
    return { texts: (rows as Action[]).map(describe), hasMore: !!end.before };
  };
  return (
    <Expander load={load}>
      <span class="detail">{describeRoutine(row)}</span>
    </Expander>
  );
}

/**
 * A summary that expands to the lines of `load`, which returns at least `count` lines if there are so many. With
 * `matching` lines, it is expanded and shows those. "Show more" shows ten times as many lines.
 */
function Expander({
  load,
  matching = [],
  children,
}: {
  load: (count: number) => Promise<Lines>;
  matching?: string[];
  children: ComponentChildren;
}) {
  const loaded = useSignal<Lines>();
  const limit = useSignal(FIRST_LINES);
  const lines = matching.length > 0 ? { texts: matching, hasMore: false } : loaded.value;
  async function show(count: number): Promise<void> {
    const found = matching.length > 0 ? loaded.value : await load(count);
    if (count >= limit.value) [loaded.value, limit.value] = [found, count];
  }
  return (
    <details
      class="steps"
      open={matching.length > 0 || undefined}
      onToggle={({ currentTarget }) => {
        if (currentTarget.open && matching.length === 0)
          void reportFailure("Load events", show(limit.value));
      }}
    >
      <summary>{children}</summary>
      <ul>
        {lines?.texts.slice(0, limit.value).map((text, index) => (
          <li key={index}>
            <TextWithCode text={text} />
          </li>
        ))}
        {!lines?.texts.length && <li>{lines ? "No further events." : "Loading events…"}</li>}
        {lines && (lines.hasMore || lines.texts.length > limit.value) && (
          <li>
            <button
              type="button"
              onClick={() => void reportFailure("Load events", show(10 * limit.value))}
            >
              Show more
            </button>
          </li>
        )}
      </ul>
    </details>
  );
}
