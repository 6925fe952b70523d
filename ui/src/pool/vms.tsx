// The VM table. Only the visible rows are rendered (virtual scrolling), so it stays fast with ten thousand VMs.
//
// The URL contains the search, tag, sort order and columns, so that a view can be bookmarked and shared.

import "../main"; // see lazy.tsx
import { useSignal } from "@preact/signals";
import { useEffect, useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { watchDetails, pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { startActionFor, performAction, COMMON_ACTIONS } from "../vm/actions";
import { isSelected, setSelected, BulkActions } from "../vm/bulk-actions";
import { OperationButton } from "../vm/operation-button";
import { ColumnPicker, COLUMNS, layout, sortOrder, sortVms, width } from "./columns";
import { AddGroup, Groups } from "./groups";
import { filterByTag, Tags } from "./tags";
import { AddSchedule, Schedules } from "./schedules";
import { Templates } from "./templates";
import { filterBySearch } from "./search";
import { activityOf, updateRoute, guests, hostProblemOf, linkTo, openVm } from "./view";
import { EmptyState, NoMatches } from "../card";
import { SortButton } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { PowerState } from "../vm/power-state";

const ROW_PX = 40;
/** The number of extra rows rendered above and below the viewport. */
const MARGIN_ROWS = 10;
/** Rows are updated only after scrolling this far. Rendering on every frame would cause visible lag. */
const STEP_PX = 5 * ROW_PX;

const SECTIONS = { "": "Inventory", groups: "Groups", schedules: "Snapshot schedules", templates: "Templates" };

export function VmsView() {
  const section = currentSection(SECTIONS);
  const tabs = <SectionTabs sections={SECTIONS} />;
  useEffect(watchDetails, []);
  if (section === "groups") return <section class="stack" aria-label="Groups"><div class="toolbar">{tabs}<AddGroup /></div><Groups /></section>;
  if (section === "schedules") return <section class="stack" aria-label="Snapshot schedules"><div class="toolbar">{tabs}<AddSchedule /></div><Schedules /></section>;
  if (section === "templates") return <section class="stack" aria-label="Templates"><div class="toolbar">{tabs}</div><Templates /></section>;
  const isEmpty = guests.value.length === 0;
  return (
    <>
      <div class="toolbar">{tabs}{!isEmpty && <ColumnPicker />}</div>
      <div class="with-sidebar">
        <Tags />
        {isEmpty ? <NoVms /> : <Table vms={sortVms(filterByTag(filterBySearch(guests.value)))} />}
      </div>
      <BulkActions />
    </>
  );
}

function NoVms() {
  return (
    <div class="card">
      <EmptyState icon="vm" title="No VMs yet">
        First, <a href={linkTo({ view: "storage" })}>import an ISO file or a disk image</a>. Then click “New VM” to create a VM from it.
        Existing VMs can be imported in the same way, as OVA or XVA files.
      </EmptyState>
    </div>
  );
}

/** Return a column's sort direction if the table is sorted by it, and the handler that sorts by it or reverses the order. */
function sortingOf(column: string) {
  const { id, isReversed } = sortOrder();
  const isDescending = !!COLUMNS[column]?.isNumeric !== isReversed;
  return {
    direction: id !== column ? undefined : isDescending ? ("descending" as const) : ("ascending" as const),
    onClick: () => updateRoute({ sort: id === column && !isReversed ? `-${column}` : column }),
  };
}

function Table({ vms }: { vms: Vm[] }) {
  const frame = useRef<HTMLDivElement>(null);
  const top = useSignal(0);
  const height = useSignal(0);
  const { columns, namePx } = layout.value;
  const hasAction = layout.value.hasAction && !pastRecords.value && isPermitted("VM.start");
  const columnIds = columns.map(({ id }) => id);
  const ids = useMemo(() => columnIds, [columnIds.join()]); // a stable array avoids re-rendering the rows

  useLayoutEffect(() => {
    const measure = () => {
      width.value = frame.current!.clientWidth;
      height.value = frame.current!.clientHeight;
    };
    const observer = new ResizeObserver(measure);
    measure();
    observer.observe(frame.current!);
    return () => observer.disconnect();
  }, []);

  // After a search, there may be fewer rows than the scroll position implies.
  const first = Math.max(0, Math.min(Math.floor(top.value / ROW_PX), vms.length) - MARGIN_ROWS);
  const lastVisible = Math.ceil((top.value + height.value) / ROW_PX);
  const last = height.value ? Math.min(vms.length, lastVisible + MARGIN_ROWS) : first;
  return (
    <div class="card table vm-table" ref={frame} tabIndex={0} role="region" aria-label="VMs" onScroll={(event) => (top.value = STEP_PX * Math.floor(event.currentTarget.scrollTop / STEP_PX))}>
      <table aria-rowcount={vms.length + 1}>
        <thead>
          <tr>
            <th scope="col" style={{ width: `${namePx}px` }} aria-sort={sortingOf("name").direction}>
              <input
                type="checkbox"
                aria-label="Select all listed VMs"
                checked={vms.length > 0 && vms.every(isSelected)}
                onChange={(event) => setSelected(vms, event.currentTarget.checked)}
              />
              <SortButton label="Name" {...sortingOf("name")} />
            </th>
            {columns.map(({ id, px }) => (
              <th key={id} scope="col" class={cellClass(id)} style={{ width: `${px}px` }} aria-sort={sortingOf(id).direction}>
                <SortButton label={COLUMNS[id]!.label} {...sortingOf(id)} />
              </th>
            ))}
            {hasAction && <th scope="col" class="action"><span class="visually-hidden">Action</span></th>}
          </tr>
        </thead>
        <tbody>
          <tr aria-hidden="true" style={{ height: `${first * ROW_PX}px` }} />
          {vms.slice(first, last).map((vm, index) => <Row key={vm.ref} vm={vm} number={first + index + 2} columns={ids} hasAction={hasAction} />)}
          <tr aria-hidden="true" style={{ height: `${(vms.length - last) * ROW_PX}px` }} />
        </tbody>
      </table>
      {vms.length === 0 && <NoMatches />}
    </div>
  );
}

const cellClass = (id: string) => (COLUMNS[id]!.isNumeric ? "numeric" : undefined);

function Row({ vm, number, columns, hasAction }: { vm: Vm; number: number; columns: string[]; hasAction: boolean }) {
  const action = vm.power_state === "Running" ? COMMON_ACTIONS[0]! : startActionFor(vm);
  const name = vm.name_label;
  return (
    <tr aria-rowindex={number} aria-current={vm.uuid === openVm.value}>
      <th scope="row">
        <div>
          <input type="checkbox" aria-label={`Select ${name}`} checked={isSelected(vm)} onChange={(event) => setSelected([vm], event.currentTarget.checked)} />
          <PowerState vm={vm} />
          <Name vm={vm} />
          <span class="activity">{activityOf(vm) || hostProblemOf(vm)}</span>
        </div>
      </th>
      {columns.map((id) => {
        const text = COLUMNS[id]!.text(vm);
        return <td key={id} class={cellClass(id)} title={text}>{text}</td>;
      })}
      {hasAction && (
        <td class="action">
          <OperationButton vm={vm} operation={action.operation} label={`${action.label} ${name}`} onClick={() => void performAction(vm, action)}>
            {action.label}
          </OperationButton>
        </td>
      )}
    </tr>
  );
}

/**
 * Long names without spaces are usually generated and differ at the end, so they are truncated in the middle. This is
 * limited to ASCII, because other scripts cannot be split safely.
 */
const GENERATED_NAME = /^[!-~]{24,}$/;
const SUFFIX_LENGTH = 8;

function Name({ vm }: { vm: Vm }) {
  const name = vm.name_label;
  const href = linkTo({ vm: vm.uuid });
  if (!GENERATED_NAME.test(name)) return <a href={href} title={name}><span>{name}</span></a>;
  return (
    <a href={href} title={name} aria-label={name}>
      <span>{name.slice(0, -SUFFIX_LENGTH)}</span>{name.slice(-SUFFIX_LENGTH)}
    </a>
  );
}
