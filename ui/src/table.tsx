// The table for lists of objects: sorting, filtering by the search text, paging, and selection with bulk actions.
//
// The sort order is part of the URL. The VM table shares the headings and styles, but scrolls virtually (pool/vms.tsx).

import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { pastRecords } from "./api/live";
import { isPermitted } from "./api/role";
import { guardUnload, reportFailure } from "./api/tasks";
import { NoMatches } from "./card";
import { Icon } from "./icon";
import { matchesSearch, query } from "./pool/search";
import { compareNames, route, updateRoute } from "./pool/view";

const PAGE_SIZE = 80;

export interface Column<Row> {
  label: string;
  /** The value to sort by. It is also displayed, unless there is a `cell`. Without it, the column is not sortable. */
  value?: (row: Row) => string | number;
  cell?: (row: Row) => ComponentChildren;
  /** "numeric" is right-aligned, and "text" may wrap anywhere. */
  kind?: "numeric" | "text";
  /** The table width below which the column is hidden. */
  needs?: "medium" | "wide";
}

export interface BulkAction<Row> {
  label: string;
  /** The API method that the action calls, for the permission check. */
  method: string;
  run: (rows: Row[]) => Promise<unknown>;
  isDestructive?: boolean;
}

interface Props<Row> {
  /** The accessible name. It also identifies the table in the URL. */
  label: string;
  /** The rows in their default order. */
  rows: Row[];
  /** The first column names the row. */
  columns: Column<Row>[];
  keyOf: (row: Row) => string;
  /** Returns a row's accessible name. */
  nameOf: (row: Row) => string;
  /** Returns the text that the search looks at. The default is the values of all columns. */
  searchText?: (row: Row) => string;
  /** The key of the row whose panel is open. */
  current?: string;
  actions?: (row: Row) => ComponentChildren;
  bulkActions?: BulkAction<Row>[];
  /** Shown if there are no rows. */
  empty: ComponentChildren;
}

type Direction = "ascending" | "descending";

/** A column heading that sorts the table. `direction` is set if the table is sorted by this column. */
export function SortButton({ label, direction, onClick }: { label: string; direction?: Direction; onClick: () => void }) {
  return <button onClick={onClick}>{label}{direction && <Icon name={direction} />}</button>;
}

const classOf = <Row,>({ kind, needs }: Column<Row>) => [kind, needs && `needs-${needs}`].filter(Boolean).join(" ");

function sortRows<Row>(rows: Row[], value: Column<Row>["value"], direction?: string): Row[] {
  if (!value) return rows;
  const sign = direction === "descending" ? -1 : 1;
  const keyed = rows.map((row) => [value(row), row] as const);
  return keyed.sort(([a], [b]) => sign * (typeof a === "number" ? a - Number(b) : compareNames(a, String(b)))).map(([, row]) => row);
}

export function Table<Row>({ label, rows, columns, keyOf, nameOf, searchText, current, actions, bulkActions = [], empty }: Props<Row>) {
  const limit = useSignal(PAGE_SIZE);
  const selectedKeys = useSignal<ReadonlySet<string>>(new Set());
  const textOf = searchText ?? ((row: Row) => columns.map(({ value }) => value?.(row) ?? "").join(" "));
  const [table, sortedBy, direction] = (route.value.order ?? "").split(".");
  const sorted = table === label ? columns.find((column) => column.label === sortedBy) : undefined;
  const listed = sortRows(query.value ? rows.filter((row) => matchesSearch(textOf(row))) : rows, sorted?.value, direction);
  const offered = pastRecords.value ? [] : bulkActions.filter(({ method }) => isPermitted(method));
  // Rows that the search hides are not affected by a bulk action.
  const selected = offered.length > 0 && selectedKeys.value.size > 0 ? listed.filter((row) => selectedKeys.value.has(keyOf(row))) : [];
  const select = (rows: Row[]) => (selectedKeys.value = new Set(rows.map(keyOf)));

  const renderRow = (row: Row) => {
    const isSelected = selectedKeys.value.has(keyOf(row));
    const toggle = () => select(isSelected ? selected.filter((other) => other !== row) : [...selected, row]);
    return (
      <tr key={keyOf(row)} aria-label={nameOf(row)} aria-current={keyOf(row) === current || undefined}>
        {offered.length > 0 && <td class="select"><input type="checkbox" aria-label={`Select ${nameOf(row)}`} checked={isSelected} onChange={toggle} /></td>}
        {columns.map((column, index) => {
          const content = (column.cell ?? column.value)?.(row);
          return index === 0 ? <th key={column.label} scope="row">{content}</th> : <td key={column.label} class={classOf(column)}>{content}</td>;
        })}
        {actions && <td class="row-actions"><div class="actions">{actions(row)}</div></td>}
      </tr>
    );
  };

  if (listed.length === 0) return <div class="card table">{rows.length > 0 ? <NoMatches /> : empty}</div>;
  return (
    <>
      <div class="card table">
        <table aria-label={label}>
          <thead>
            <tr>
              {offered.length > 0 && <td class="select"><input type="checkbox" aria-label="Select all rows" checked={selected.length === listed.length} onChange={(event) => select(event.currentTarget.checked ? listed : [])} /></td>}
              {columns.map((column) => <Heading key={column.label} table={label} column={column} direction={column !== sorted ? undefined : direction === "descending" ? direction : "ascending"} />)}
              {actions && <th scope="col"><span class="visually-hidden">Actions</span></th>}
            </tr>
          </thead>
          <tbody>{listed.slice(0, limit.value).map(renderRow)}</tbody>
        </table>
        {listed.length > limit.value && <Footer shown={limit.value} total={listed.length} onMore={() => (limit.value += PAGE_SIZE)} />}
      </div>
      {selected.length > 0 && <SelectionBar rows={selected} actions={offered} onClear={() => select([])} />}
    </>
  );
}

/** A column heading. The first click sorts numbers in descending and text in ascending order, and the next reverses it. */
function Heading<Row>({ table, column, direction }: { table: string; column: Column<Row>; direction?: Direction }) {
  const next = (direction ? direction === "ascending" : column.kind === "numeric") ? "descending" : "ascending";
  return (
    <th scope="col" class={classOf(column)} aria-sort={direction}>
      {column.value ? <SortButton label={column.label} direction={direction} onClick={() => updateRoute({ order: `${table}.${column.label}.${next}` })} /> : column.label}
    </th>
  );
}

function Footer({ shown, total, onMore }: { shown: number; total: number; onMore: () => void }) {
  return (
    <div class="table-footer row">
      <span class="detail grow">{shown} of {total} shown</span>
      <button onClick={onMore}>Show more</button>
    </div>
  );
}

function SelectionBar<Row>({ rows, actions, onClear }: { rows: Row[]; actions: BulkAction<Row>[]; onClear: () => void }) {
  return (
    <section class="card selection" aria-label="Selection">
      <div class="actions">
        <strong>{rows.length} selected</strong>
        {actions.map(({ label, run, isDestructive }) => (
          <button key={label} class={isDestructive ? "danger" : ""} onClick={() => void reportFailure(label, guardUnload(run(rows)))}>{label}</button>
        ))}
        <button class="quiet" onClick={onClear}>Clear selection</button>
      </div>
    </section>
  );
}

/** Return a bulk action's `run` function that calls `operate` for one row after the other, and stops at the first error. */
export const forEachRow = <Row,>(operate: (row: Row) => Promise<unknown>) => async (rows: Row[]): Promise<void> => {
  for (const row of rows) await operate(row);
};
