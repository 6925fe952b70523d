// The table for lists of objects: sorting, filtering by the search text, selection with bulk actions, and errors below
// their rows. It shows one page of rows at a time, or scrolls virtually. The sort order is part of the URL.

import type { Permission } from "./api/methods";
import { useSignal, type Signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useCallback, useLayoutEffect, useRef } from "preact/hooks";
import { pastRecords } from "./api/live";
import { isPermitted } from "./api/role";
import {
  dismissAt,
  errorNotices,
  guardUnload,
  NOTICES_MAX,
  reportError,
  reportFailure,
  showNotice,
} from "./api/tasks";
import { NoMatches } from "./card";
import { showDialog } from "./dialog";
import { Icon, IconButton } from "./icon";
import { matchesSearch, query } from "./model/search";
import { compareNames, formatCount, formatNames, route, updateRoute } from "./model/view";
import { observeSize } from "./styles/observe-size";
import { Notices } from "./toasts";
import { Boundary } from "./boundary";
import { clip } from "./untrusted";

const PAGE_SIZE = 80;
const CELL_LENGTH_MAX = 400;
/** The height of a row with virtual scrolling, as in components.css. */
const ROW_PX = 40;
/** The number of extra rows rendered above and below the viewport. */
const MARGIN_ROWS = 10;
/** Rows are updated only after scrolling this far. Rendering on every frame would cause visible lag. */
const STEP_PX = 5 * ROW_PX;

export interface Column<Row> {
  label: string;
  /** The value to sort by. It is also displayed, unless there is a `cell`. Without it, the column is not sortable. */
  value?: (row: Row) => string | number;
  cell?: (row: Row) => ComponentChildren;
  /** "numeric" is right-aligned, "text" may wrap anywhere, and "prose" is a sentence that takes the remaining width. */
  kind?: "numeric" | "text" | "prose";
  /** The table width below which the column is hidden. */
  needs?: "medium" | "wide";
  /** Whether the column is shown despite `needs` on a phone, where the cells of a row take several lines. */
  isEssential?: boolean;
  /** The width in pixels, which virtual scrolling requires. */
  px?: number;
  /** A hidden column can still determine the sort order. */
  isHidden?: boolean;
}

export interface BulkAction<Row> {
  label: string;
  /** The API method that the action calls, for the permission check. */
  method: Permission;
  /**
   * Runs the action. It either rejects, or calls `onFailure` for each row that fails, which shows
   * the error below that row.
   */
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
  /** Returns the text that the search looks at, besides the row's description. The default is the values of all columns. */
  searchText?: (row: Row) => string;
  /** Returns the rows that match the search, for a search that `searchText` cannot express. */
  search?: (rows: Row[]) => Row[];
  /** Whether the default order is ascending by the first column. */
  isPresorted?: boolean;
  /** The key of the row whose panel is open. */
  current?: string;
  actions?: (row: Row) => ComponentChildren;
  bulkActions?: BulkAction<Row>[];
  /** The selected keys, for a view that shows its own bulk actions, and the label of the checkbox that selects all rows. */
  selection?: { keys: Signal<ReadonlySet<string>>; allLabel: string };
  /**
   * Enables virtual scrolling, and receives the table's width in pixels. Only the visible rows are rendered, and only if
   * they change, so `columns` and `actions` should keep their identity.
   */
  virtualWidth?: Signal<number>;
  class?: string;
  /** Loads further rows. Set only if there are rows that have not been loaded. */
  onLoadMore?: () => void;
  /** Shown if there are no rows. */
  empty: ComponentChildren;
}

type Direction = "ascending" | "descending";

const classOf = <Row,>({ kind, needs, isEssential }: Column<Row>) =>
  [kind, needs && `needs-${needs}`, isEssential && "essential"].filter(Boolean).join(" ");

/** Compare two values of a column. Empty text is last. */
const compareValues = (a: string | number, b: string | number) =>
  typeof a === "number" ? a - Number(b) : Number(!a) - Number(!b) || compareNames(a, String(b));

/** Sort rows by a value. Only the distinct values are compared, because collation is slow. */
function sortRows<Row>(rows: Row[], value: Column<Row>["value"], direction?: Direction): Row[] {
  if (!value) return rows;
  const sign = direction === "descending" ? -1 : 1;
  const groups = Map.groupBy(rows, value);
  return [...groups.keys()]
    .sort((a, b) => sign * compareValues(a, b))
    .flatMap((key) => groups.get(key)!);
}

const descriptionOf = (row: unknown) =>
  (row as { name_description?: string }).name_description ?? "";

export function Table<Row>(props: Props<Row>) {
  const { label, rows, columns, searchText, search, isPresorted } = props;
  const textOf =
    searchText ?? ((row: Row) => columns.map(({ value }) => value?.(row) ?? "").join(" "));
  const [table, sortedBy, order] = (route.value.order ?? "").split(".");
  const sorted = table === label ? columns.find((column) => column.label === sortedBy) : undefined;
  const direction = sorted && order === "descending" ? order : "ascending";
  const matching = !query.value
    ? rows
    : search
      ? search(rows)
      : rows.filter((row) => matchesSearch(`${textOf(row)} ${descriptionOf(row)}`));
  // The selection and the scroll position belong to the components below, so that they do not cause another sort.
  return (
    <SortedTable
      {...props}
      listed={sortRows(matching, sorted?.value, direction)}
      sorted={sorted ?? (isPresorted ? columns[0] : undefined)}
      direction={direction}
    />
  );
}

function SortedTable<Row>(
  props: Props<Row> & { listed: Row[]; sorted?: Column<Row>; direction: Direction },
) {
  const {
    label,
    rows,
    listed,
    columns,
    keyOf,
    nameOf,
    current,
    actions,
    bulkActions = [],
    selection,
    virtualWidth,
    onLoadMore,
    empty,
  } = props;
  const limit = useSignal(PAGE_SIZE);
  const ownKeys = useSignal<ReadonlySet<string>>(new Set());
  const { frame, top, height } = useViewport(virtualWidth);
  const offered = pastRecords.value ? [] : bulkActions.filter(({ method }) => isPermitted(method));
  const keys = selection?.keys ?? (offered.length > 0 ? ownKeys : undefined);
  // Rows that the search hides are not affected by a bulk action.
  const selected = keys?.value.size ? listed.filter((row) => keys.value.has(keyOf(row))) : [];

  const select = useRowSelection(keys, () => listed.map(keyOf));

  const placeOf = (row: Row) => `${label} ${keyOf(row)}`;
  const failedPlaces = new Set(errorNotices.value.map(({ place }) => place));

  async function runBulkAction(
    { label: title, run, consequences, isDestructive }: BulkAction<Row>,
    rows: Row[],
  ) {
    const detail = (
      <>
        <p>{formatNames(rows.map((row) => ({ name_label: nameOf(row) })))}</p>
        <p>{consequences}</p>
      </>
    );
    if (
      consequences &&
      !(await showDialog({
        title: `${title}: ${formatCount(rows.length)} selected`,
        detail,
        confirmLabel: title,
        isDestructive,
      }))
    )
      return;
    for (const row of rows) if (failedPlaces.has(placeOf(row))) dismissAt(placeOf(row));
    await reportFailure(
      title,
      guardUnload(
        run(rows, (row, error) => reportError(`${title} ${nameOf(row)}`, error, placeOf(row))),
      ),
    );
  }

  const renderRow = (row: Row, index: number) => {
    const [id, place] = [keyOf(row), placeOf(row)];
    const state = {
      isSelected: !!keys?.value.has(id),
      isCurrent: id === current,
      hasError: failedPlaces.has(place),
    };
    return (
      <Boundary key={id} as="tr">
        <TableRow
          {...{ row, id, place, columns, actions, select }}
          {...state}
          name={nameOf(row)}
          number={virtualWidth && index + 2}
        />
      </Boundary>
    );
  };

  const showMore = () => {
    if (listed.length <= limit.value) onLoadMore?.();
    limit.value += PAGE_SIZE;
  };
  const scrolling = virtualWidth && {
    tabIndex: 0,
    role: "region" as const,
    "aria-label": label,
    onScroll: () => (top.value = STEP_PX * Math.floor(frame.current!.scrollTop / STEP_PX)),
  };
  return (
    <>
      <div
        ref={frame}
        class={`card table ${virtualWidth ? "virtual" : ""} ${props.class ?? ""}`}
        {...scrolling}
      >
        {listed.length === 0 ? (
          rows.length > 0 ? (
            <NoMatches />
          ) : (
            empty
          )
        ) : (
          <table
            aria-label={virtualWidth ? undefined : label}
            aria-rowcount={virtualWidth && listed.length + 1}
          >
            <Headings
              {...props}
              areAllSelected={selected.length === listed.length}
              onSelectAll={keys && ((isChecked) => setSelected(keys, listed.map(keyOf), isChecked))}
            />
            {virtualWidth ? (
              <VirtualBody rows={listed} top={top} height={height} renderRow={renderRow} />
            ) : (
              <tbody>{listed.slice(0, limit.value).map(renderRow)}</tbody>
            )}
          </table>
        )}
        {!virtualWidth && (listed.length > limit.value || onLoadMore) && (
          <Footer
            shown={Math.min(limit.value, listed.length)}
            total={onLoadMore ? undefined : listed.length}
            onMore={showMore}
          />
        )}
      </div>
      {!selection && selected.length > 0 && (
        <SelectionBar
          rows={selected}
          actions={offered}
          onRun={runBulkAction}
          onClear={() => (ownKeys.value = new Set())}
        />
      )}
    </>
  );
}

function setSelected(
  keys: Signal<ReadonlySet<string>>,
  changed: string[],
  isChecked: boolean,
): void {
  const next = new Set(keys.value);
  for (const key of changed) isChecked ? next.add(key) : next.delete(key);
  keys.value = next;
}

type SelectRow = (id: string, options: { isChecked: boolean; isRange: boolean }) => void;

/**
 * Return the function that selects or deselects a row, or undefined without `keys`. With `isRange`, it also changes the
 * listed rows up to the one that was changed last. The function keeps its identity, so that rows are not rendered again.
 */
function useRowSelection(
  keys: Signal<ReadonlySet<string>> | undefined,
  listKeys: () => string[],
): SelectRow | undefined {
  const latest = useRef({ listKeys, anchor: "" });
  latest.current.listKeys = listKeys;
  const select = useCallback<SelectRow>(
    (id, { isChecked, isRange }) => {
      const listed = isRange ? latest.current.listKeys() : [];
      const ends = [listed.indexOf(latest.current.anchor), listed.indexOf(id)];
      const range = ends.includes(-1)
        ? [id]
        : listed.slice(Math.min(...ends), Math.max(...ends) + 1);
      latest.current.anchor = id;
      setSelected(keys!, range, isChecked);
    },
    [keys],
  );
  return keys && select;
}

/**
 * Return the ref for a table's frame, and signals for its scroll position and height. It is
 * measured only if `width` is given.
 */
function useViewport(width?: Signal<number>) {
  const frame = useRef<HTMLDivElement>(null);
  const [top, height] = [useSignal(0), useSignal(0)];
  useLayoutEffect(() => {
    if (!width) return;
    const measure = () => {
      width.value = frame.current!.clientWidth;
      height.value = frame.current!.clientHeight;
    };
    measure();
    return observeSize(frame.current!, measure);
  }, []);
  return { frame, top, height };
}

/** The visible rows between two spacers. The spacers ignore the few error messages, for which MARGIN_ROWS leaves room. */
function VirtualBody<Row>({
  rows,
  top,
  height,
  renderRow,
}: {
  rows: Row[];
  top: Signal<number>;
  height: Signal<number>;
  renderRow: (row: Row, index: number) => ComponentChildren;
}) {
  // After a search, there may be fewer rows than the scroll position implies.
  const first = Math.max(0, Math.min(Math.floor(top.value / ROW_PX), rows.length) - MARGIN_ROWS);
  const last = height.value
    ? Math.min(rows.length, Math.ceil((top.value + height.value) / ROW_PX) + MARGIN_ROWS)
    : first;
  return (
    <tbody>
      <tr aria-hidden="true" style={{ height: `${first * ROW_PX}px` }} />
      {rows.slice(first, last).map((row, index) => renderRow(row, first + index))}
      <tr aria-hidden="true" style={{ height: `${(rows.length - last) * ROW_PX}px` }} />
    </tbody>
  );
}

interface RowProps<Row> extends Pick<Props<Row>, "columns" | "actions"> {
  row: Row;
  id: string;
  name: string;
  place: string;
  /** The position in the whole table, if only some rows are rendered. */
  number?: number;
  /** Set only if rows can be selected. */
  select?: SelectRow;
  isSelected: boolean;
  isCurrent: boolean;
  hasError: boolean;
}

function TableRow<Row>({
  row,
  id,
  name,
  place,
  number,
  columns,
  actions,
  select,
  isSelected,
  isCurrent,
  hasError,
}: RowProps<Row>) {
  const cells = columns
    .filter(({ isHidden }) => !isHidden)
    .map((column, index) => {
      const value = (column.cell ?? column.value)?.(row);
      const content =
        typeof value === "number"
          ? formatCount(value)
          : typeof value === "string"
            ? clip(value, CELL_LENGTH_MAX)
            : value;
      // A column of fixed width may truncate its text.
      const title = column.px && typeof content === "string" ? content : undefined;
      return index === 0 ? (
        <th key={column.label} scope="row" class={classOf(column)}>
          {content}
        </th>
      ) : (
        <td key={column.label} class={classOf(column)} title={title}>
          {content}
        </td>
      );
    });
  return (
    <>
      <tr
        aria-label={number ? undefined : name}
        aria-rowindex={number}
        aria-current={isCurrent || undefined}
        class={isSelected ? "selected" : undefined}
        data-place={place}
      >
        {select && (
          <td class="select">
            <input
              type="checkbox"
              aria-label={`Select ${name}`}
              checked={isSelected}
              onClick={(event) => select(id, { isChecked: !isSelected, isRange: event.shiftKey })}
            />
          </td>
        )}
        {cells}
        {actions && (
          <td class="row-actions">
            <div class="actions">{actions(row)}</div>
          </td>
        )}
      </tr>
      {hasError && (
        <tr class="row-error">
          <td colSpan={cells.length + Number(!!select) + Number(!!actions)}>
            <Notices place={place} />
          </td>
        </tr>
      )}
    </>
  );
}

interface HeadingsProps<Row>
  extends Pick<Props<Row>, "label" | "columns" | "actions" | "selection"> {
  sorted?: Column<Row>;
  direction: Direction;
  areAllSelected: boolean;
  onSelectAll?: (isChecked: boolean) => void;
}

function Headings<Row>({
  label,
  columns,
  actions,
  selection,
  sorted,
  direction,
  areAllSelected,
  onSelectAll,
}: HeadingsProps<Row>) {
  return (
    <thead>
      <tr>
        {onSelectAll && (
          <td class="select">
            <label>
              <input
                type="checkbox"
                aria-label={selection?.allLabel ?? "Select all rows"}
                checked={areAllSelected}
                onChange={(event) => onSelectAll(event.currentTarget.checked)}
              />
              <span>Select all</span>
            </label>
          </td>
        )}
        {columns.map(
          (column) =>
            !column.isHidden && (
              <Heading
                key={column.label}
                table={label}
                column={column}
                direction={column === sorted ? direction : undefined}
              />
            ),
        )}
        {actions && (
          <th scope="col" class="action">
            <span class="visually-hidden">Actions</span>
          </th>
        )}
        <td class="sort">
          <SortSelect table={label} columns={columns} />
        </td>
      </tr>
    </thead>
  );
}

/** A column heading. The first click sorts numbers in descending and text in ascending order, and the next reverses it. */
function Heading<Row>({
  table,
  column,
  direction,
}: {
  table: string;
  column: Column<Row>;
  direction?: Direction;
}) {
  const next = (direction ? direction === "ascending" : column.kind === "numeric")
    ? "descending"
    : "ascending";
  return (
    <th
      scope="col"
      class={classOf(column)}
      style={column.px ? { width: `${column.px}px` } : undefined}
      aria-sort={direction}
    >
      {column.value ? (
        <button
          type="button"
          onClick={() => updateRoute({ order: `${table}.${column.label}.${next}` })}
        >
          {column.label}
          {direction && <Icon name={direction} />}
        </button>
      ) : (
        column.label
      )}
    </th>
  );
}

/** A list of the sort orders, for tables that are too narrow for their column headings. */
export function SortSelect<Row>({ table, columns }: { table: string; columns: Column<Row>[] }) {
  const orders = columns
    .filter(({ value }) => value)
    .flatMap(({ label }) =>
      ["ascending", "descending"].map((direction) => [
        `${table}.${label}.${direction}`,
        `${label}, ${direction}`,
      ]),
    );
  const { order } = route.value;
  return (
    <select
      aria-label="Sort order"
      value={orders.some(([each]) => each === order) ? order : ""}
      onChange={(event) => updateRoute({ order: event.currentTarget.value })}
    >
      <option value="">Default sort order</option>
      {orders.map(([value, text]) => (
        <option key={value} value={value} label={text} />
      ))}
    </select>
  );
}

function Footer({ shown, total, onMore }: { shown: number; total?: number; onMore: () => void }) {
  return (
    <div class="table-footer row">
      <span class="detail grow">
        {formatCount(shown)}
        {total && ` of ${formatCount(total)}`} shown
      </span>
      <button type="button" onClick={onMore}>
        Show more
      </button>
    </div>
  );
}

function SelectionBar<Row>({
  rows,
  actions,
  onRun,
  onClear,
}: {
  rows: Row[];
  actions: BulkAction<Row>[];
  onRun: (action: BulkAction<Row>, rows: Row[]) => unknown;
  onClear: () => void;
}) {
  const renderButton = (action: BulkAction<Row>) => {
    const eligible = rows.filter(action.appliesTo ?? (() => true));
    const title =
      eligible.length < rows.length
        ? `Possible for ${eligible.length} of the ${rows.length} selected rows.`
        : undefined;
    return (
      <button
        type="button"
        key={action.label}
        class={action.isDestructive ? "danger" : ""}
        disabled={eligible.length === 0}
        title={title}
        onClick={() => onRun(action, eligible)}
      >
        {action.label} {title && <span class="count">{formatCount(eligible.length)}</span>}
      </button>
    );
  };
  return (
    <section class="card selection" aria-label="Selection">
      <div class="actions">
        <strong>{formatCount(rows.length)} selected</strong>
        {actions.map(renderButton)}
        <IconButton icon="close" label="Clear selection" onClick={onClear} />
      </div>
    </section>
  );
}

/**
 * Return a bulk action's `run` function that calls `operate` for one row after the other. It continues after a failure,
 * but stops before there are more errors than can be shown.
 */
export const forEachRow =
  <Row,>(operate: (row: Row) => Promise<unknown>): BulkAction<Row>["run"] =>
  async (rows, onFailure) => {
    let failures = 0;
    for (const [index, row] of rows.entries()) {
      if (failures === NOTICES_MAX - 1)
        return showNotice(
          `Stopped after ${failures} failures`,
          `${rows.length - index} of the selected rows are unchanged.`,
        );
      await operate(row).catch((error) => {
        failures += 1;
        onFailure(row, error);
      });
    }
  };
