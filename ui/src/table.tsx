// The table for lists of objects: sorting, filtering by the search text, paging, and selection with bulk actions.
//
// The sort order is part of the URL. The VM table shares the headings and styles, but scrolls virtually (pool/vms.tsx).

import { useSignal } from "@preact/signals";
import { Fragment, type ComponentChildren } from "preact";
import { pastRecords } from "./api/live";
import { isPermitted } from "./api/role";
import { dismissAt, errorNotices, guardUnload, NOTICES_MAX, reportError, reportFailure, showNotice } from "./api/tasks";
import { NoMatches } from "./card";
import { showDialog } from "./dialog";
import { Icon } from "./icon";
import { matchesSearch, query } from "./pool/search";
import { compareNames, formatNames, route, updateRoute } from "./pool/view";
import { Notices } from "./toasts";

const PAGE_SIZE = 80;

export interface Column<Row> {
  label: string;
  /** The value to sort by. It is also displayed, unless there is a `cell`. Without it, the column is not sortable. */
  value?: (row: Row) => string | number;
  cell?: (row: Row) => ComponentChildren;
  /** "numeric" is right-aligned, "text" may wrap anywhere, and "prose" is a sentence that takes the remaining width. */
  kind?: "numeric" | "text" | "prose";
  /** The table width below which the column is hidden. */
  needs?: "medium" | "wide";
}

export interface BulkAction<Row> {
  label: string;
  /** The API method that the action calls, for the permission check. */
  method: string;
  /** Runs the action. It either rejects, or calls `onFailure` for each row that fails, which shows the error below that row. */
  run: (rows: Row[], onFailure: (row: Row, error: unknown) => void) => Promise<unknown>;
  /** Returns whether the action is possible for a row. Other selected rows are skipped. */
  appliesTo?: (row: Row) => boolean;
  /** The consequences of the action. An action that has them requires confirmation. */
  consequences?: string;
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
  /** Loads further rows. Set only if there are rows that have not been loaded. */
  onLoadMore?: () => void;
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

export function Table<Row>({ label, rows, columns, keyOf, nameOf, searchText, current, actions, bulkActions = [], onLoadMore, empty }: Props<Row>) {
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

  const placeOf = (row: Row) => `${label} ${keyOf(row)}`;
  const failedPlaces = new Set(errorNotices.value.map(({ place }) => place));

  async function runBulkAction({ label: title, run, consequences, isDestructive }: BulkAction<Row>, rows: Row[]) {
    const detail = <><p>{formatNames(rows.map((row) => ({ name_label: nameOf(row) })))}</p><p>{consequences}</p></>;
    if (consequences && !(await showDialog({ title: `${title}: ${rows.length} selected`, detail, confirmLabel: title, isDestructive }))) return;
    for (const row of rows) if (failedPlaces.has(placeOf(row))) dismissAt(placeOf(row));
    await reportFailure(title, guardUnload(run(rows, (row, error) => reportError(`${title} ${nameOf(row)}`, error, placeOf(row)))));
  }

  const renderRow = (row: Row) => {
    const isSelected = selectedKeys.value.has(keyOf(row));
    const toggle = () => select(isSelected ? selected.filter((other) => other !== row) : [...selected, row]);
    return (
      <Fragment key={keyOf(row)}>
        <tr aria-label={nameOf(row)} aria-current={keyOf(row) === current || undefined} data-place={placeOf(row)}>
          {offered.length > 0 && <td class="select"><input type="checkbox" aria-label={`Select ${nameOf(row)}`} checked={isSelected} onChange={toggle} /></td>}
          {columns.map((column, index) => {
            const content = (column.cell ?? column.value)?.(row);
            return index === 0 ? <th key={column.label} scope="row" class={classOf(column)}>{content}</th> : <td key={column.label} class={classOf(column)}>{content}</td>;
          })}
          {actions && <td class="row-actions"><div class="actions">{actions(row)}</div></td>}
        </tr>
        {failedPlaces.has(placeOf(row)) && <tr class="row-error"><td colSpan={columns.length + Number(offered.length > 0) + Number(!!actions)}><Notices place={placeOf(row)} /></td></tr>}
      </Fragment>
    );
  };

  const showMore = () => {
    if (listed.length <= limit.value) onLoadMore?.();
    limit.value += PAGE_SIZE;
  };
  const footer = (listed.length > limit.value || onLoadMore) && <Footer shown={Math.min(limit.value, listed.length)} total={onLoadMore ? undefined : listed.length} onMore={showMore} />;

  if (listed.length === 0) return <div class="card table">{rows.length > 0 ? <NoMatches /> : empty}{footer}</div>;
  return (
    <>
      <div class="card table">
        <table aria-label={label}>
          <thead>
            <tr>
              {offered.length > 0 && <td class="select"><label><input type="checkbox" aria-label="Select all rows" checked={selected.length === listed.length} onChange={(event) => select(event.currentTarget.checked ? listed : [])} /><span>Select all</span></label></td>}
              {columns.map((column) => <Heading key={column.label} table={label} column={column} direction={column !== sorted ? undefined : direction === "descending" ? direction : "ascending"} />)}
              {actions && <th scope="col"><span class="visually-hidden">Actions</span></th>}
            </tr>
          </thead>
          <tbody>{listed.slice(0, limit.value).map(renderRow)}</tbody>
        </table>
        {footer}
      </div>
      {selected.length > 0 && <SelectionBar rows={selected} actions={offered} onRun={runBulkAction} onClear={() => select([])} />}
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

function Footer({ shown, total, onMore }: { shown: number; total?: number; onMore: () => void }) {
  return (
    <div class="table-footer row">
      <span class="detail grow">{shown}{total && ` of ${total}`} shown</span>
      <button onClick={onMore}>Show more</button>
    </div>
  );
}

function SelectionBar<Row>({ rows, actions, onRun, onClear }: { rows: Row[]; actions: BulkAction<Row>[]; onRun: (action: BulkAction<Row>, rows: Row[]) => unknown; onClear: () => void }) {
  const renderButton = (action: BulkAction<Row>) => {
    const eligible = rows.filter(action.appliesTo ?? (() => true));
    const title = eligible.length < rows.length ? `Possible for ${eligible.length} of the ${rows.length} selected rows.` : undefined;
    return (
      <button key={action.label} class={action.isDestructive ? "danger" : ""} disabled={eligible.length === 0} title={title} onClick={() => onRun(action, eligible)}>
        {action.label} {title && eligible.length}
      </button>
    );
  };
  return (
    <section class="card selection" aria-label="Selection">
      <div class="actions">
        <strong>{rows.length} selected</strong>
        {actions.map(renderButton)}
        <button class="quiet" onClick={onClear}>Clear selection</button>
      </div>
    </section>
  );
}

/**
 * Return a bulk action's `run` function that calls `operate` for one row after the other. It continues after a failure,
 * but stops before there are more errors than can be shown.
 */
export const forEachRow = <Row,>(operate: (row: Row) => Promise<unknown>): BulkAction<Row>["run"] => async (rows, onFailure) => {
  let failures = 0;
  for (const [index, row] of rows.entries()) {
    if (failures === NOTICES_MAX - 1) return showNotice(`Stopped after ${failures} failures`, `${rows.length - index} of the selected rows are unchanged.`);
    await operate(row).catch((error) => ((failures += 1), onFailure(row, error)));
  }
};
