// All VMs in a list, of which only the rows in sight are there: ten thousand scroll as easily as ten.
//
// The page's address has the search, the tag, the order and the columns, so that a view can be kept and sent.

import { useSignal } from "@preact/signals";
import { useEffect, useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { followDevices, past } from "../api/live";
import type { Vm } from "../api/records";
import { may } from "../api/role";
import { wayOn, act, ACTIONS } from "../vm/actions";
import { isSelected, select, Selection } from "../vm/many";
import { OperationButton } from "../vm/operation-button";
import { ColumnChoice, COLUMNS, layout, sorted, width } from "./columns";
import { Groups } from "./groups";
import { FirstSteps, PowerState } from "./hosts";
import { tagged, Tags } from "./tags";
import { Schedules } from "./schedules";
import { Templates } from "./templates";
import { found } from "./search";
import { activityOf, change, guests, hostProblemOf, linkTo, openVm, place } from "./view";

const ROW_PX = 40;
/** Rows that are there above and below those in sight. */
const MARGIN_ROWS = 10;
/** Only after so many are there new rows: drawing them with every frame would be felt. */
const STEP_PX = 5 * ROW_PX;

export function VmTable() {
  const isEmpty = guests.value.length === 0;
  const vms = sorted(tagged(found(guests.value)));
  useEffect(followDevices, []);
  return (
    <div class="selectable">
      <Selection />
      <div class="tagged">
        <div class="beside">
          <Tags />
          {!isEmpty && <ColumnChoice />}
        </div>
        {isEmpty ? <FirstSteps /> : <Table vms={vms} />}
      </div>
      <div class="hosts kept">
        <Groups />
        <Schedules />
        <Templates />
      </div>
    </div>
  );
}

function Table({ vms }: { vms: Vm[] }) {
  const frame = useRef<HTMLDivElement>(null);
  const top = useSignal(0);
  const height = useSignal(0);
  const { columns, namePx } = layout.value;
  const hasAction = layout.value.hasAction && !past.value && may("VM.start");
  const fitting = columns.map(({ id }) => id);
  const ids = useMemo(() => fitting, [fitting.join()]); // the same object, so that rows are not drawn again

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

  // A search may leave fewer rows than were scrolled past.
  const first = Math.max(0, Math.min(Math.floor(top.value / ROW_PX), vms.length) - MARGIN_ROWS);
  const inSight = Math.ceil((top.value + height.value) / ROW_PX);
  const last = height.value ? Math.min(vms.length, inSight + MARGIN_ROWS) : first;
  return (
    <div class="card vm-table" ref={frame} tabIndex={0} role="region" aria-label="VMs" onScroll={(event) => (top.value = STEP_PX * Math.floor(event.currentTarget.scrollTop / STEP_PX))}>
      <table aria-rowcount={vms.length + 1}>
        <thead>
          <tr>
            <th scope="col" style={{ width: `${namePx}px` }} aria-sort={place.value.sort ? undefined : "ascending"}>
              <input
                type="checkbox"
                aria-label="Select all that are listed"
                checked={vms.length > 0 && vms.every(isSelected)}
                onChange={(event) => select(vms, event.currentTarget.checked)}
              />
              <button onClick={() => change({ sort: "" })}>Name</button>
            </th>
            {columns.map(({ id, px }) => (
              <th key={id} scope="col" class={styleOf(id)} style={{ width: `${px}px` }} aria-sort={place.value.sort === id ? (COLUMNS[id]!.isFigure ? "descending" : "ascending") : undefined}>
                <button onClick={() => change({ sort: id })}>{COLUMNS[id]!.label}</button>
              </th>
            ))}
            {hasAction && <th scope="col" class="action">Action</th>}
          </tr>
        </thead>
        <tbody>
          <tr aria-hidden="true" style={{ height: `${first * ROW_PX}px` }} />
          {vms.slice(first, last).map((vm, index) => <Row key={vm.ref} vm={vm} number={first + index + 2} columns={ids} hasAction={hasAction} />)}
          <tr aria-hidden="true" style={{ height: `${(vms.length - last) * ROW_PX}px` }} />
        </tbody>
      </table>
      {vms.length === 0 && <p>No VM fits the search, or has the tag.</p>}
    </div>
  );
}

const styleOf = (id: string) => (COLUMNS[id]!.isFigure ? "figure" : undefined);

function Row({ vm, number, columns, hasAction }: { vm: Vm; number: number; columns: string[]; hasAction: boolean }) {
  const action = vm.power_state === "Running" ? ACTIONS[0]! : wayOn(vm);
  const name = vm.name_label;
  return (
    <tr aria-rowindex={number} aria-current={vm.uuid === openVm.value}>
      <th scope="row">
        <div>
          <input type="checkbox" aria-label={`Select ${name}`} checked={isSelected(vm)} onChange={(event) => select([vm], event.currentTarget.checked)} />
          <PowerState vm={vm} />
          <Name vm={vm} />
          <span class="activity">{activityOf(vm) || hostProblemOf(vm)}</span>
        </div>
      </th>
      {columns.map((id) => {
        const text = COLUMNS[id]!.text(vm);
        return <td key={id} class={styleOf(id)} title={text}>{text}</td>;
      })}
      {hasAction && (
        <td class="action">
          <OperationButton vm={vm} operation={action.operation} label={`${action.label} ${name}`} onClick={() => void act(vm, action)}>
            {action.label}
          </OperationButton>
        </td>
      )}
    </tr>
  );
}

/** Long names without spaces are made by scripts, and differ at their ends: those stay in sight. Other scripts than Latin cannot be parted. */
const IS_MADE = /^[!-~]{24,}$/;
const END_LENGTH = 8;

function Name({ vm }: { vm: Vm }) {
  const name = vm.name_label;
  const href = linkTo({ vm: vm.uuid });
  if (!IS_MADE.test(name)) return <a href={href} title={name}><span>{name}</span></a>;
  return (
    <a href={href} title={name} aria-label={name}>
      <span>{name.slice(0, -END_LENGTH)}</span>{name.slice(-END_LENGTH)}
    </a>
  );
}
