// The VM table. Only the visible rows are rendered (virtual scrolling), so it stays fast with ten thousand VMs.
//
// The URL contains the search, tag, sort order and columns, so that a view can be bookmarked and shared.

import { computed } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { watchDetails, pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { startActionFor, performAction, COMMON_ACTIONS } from "../vm/actions";
import { selectedRefs, BulkActions } from "../vm/bulk-actions";
import { OperationButton } from "../vm/operation-button";
import { ColumnPicker, COLUMNS, layout, width } from "./columns";
import { AddGroup, Groups } from "./groups";
import { OrphanedSnapshots, orphans } from "./orphaned-snapshots";
import { filterByTag, Tags } from "./tags";
import { AddSchedule, Schedules } from "./snapshot-schedules";
import { Templates } from "./templates";
import { filterBySearch } from "../model/search";
import { activityOf, guests, hostProblemOf, isCreating, linkTo, selectedVm } from "../model/view";
import { EmptyState, NoMatches } from "../card";
import { SortSelect, Table, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { PowerState } from "../vm/power-state";
import { lookUp } from "../untrusted";

const USUAL_SECTIONS = {
  "": "Inventory",
  groups: "Groups",
  schedules: "Snapshot schedules",
  templates: "Templates",
};
const SECTIONS = { ...USUAL_SECTIONS, orphans: "Orphaned snapshots" };
const hasOrphans = computed(() => orphans.value.length > 0);

const taggedVms = computed(() => filterByTag(guests.value));

export function VmsView() {
  const section = currentSection(SECTIONS);
  const showsOrphans = hasOrphans.value || section === "orphans";
  const tabs = <SectionTabs sections={showsOrphans ? SECTIONS : USUAL_SECTIONS} />;
  useEffect(watchDetails, []);
  if (section === "groups")
    return (
      <section class="stack" aria-label="Groups">
        <div class="toolbar">
          {tabs}
          <AddGroup />
        </div>
        <Groups />
      </section>
    );
  if (section === "schedules")
    return (
      <section class="stack" aria-label="Snapshot schedules">
        <div class="toolbar">
          {tabs}
          <AddSchedule />
        </div>
        <Schedules />
      </section>
    );
  if (section === "templates" || section === "orphans")
    return (
      <section class="stack" aria-label={SECTIONS[section]}>
        <div class="toolbar">{tabs}</div>
        {section === "templates" ? <Templates /> : <OrphanedSnapshots />}
      </section>
    );
  const isEmpty = guests.value.length === 0;
  return (
    <>
      <div class="toolbar">
        {tabs}
        {!isEmpty && (
          <>
            <ColumnPicker />
            <SortSelect table="VMs" columns={columns.value} />
          </>
        )}
      </div>
      <div class="with-sidebar">
        <Tags />
        {isEmpty ? <NoVms /> : <VmTable />}
      </div>
      <BulkActions listed={filterBySearch(taggedVms.value)} />
    </>
  );
}

function NoVms() {
  return (
    <div class="card">
      <EmptyState
        icon="vm"
        title="No VMs yet"
        action={
          <button
            type="button"
            class="primary"
            disabled={!!pastRecords.value || !isPermitted("VM.install")}
            onClick={() => (isCreating.value = true)}
          >
            Create VM
          </button>
        }
      >
        First, <a href={linkTo({ view: "storage" })}>import an ISO file or a disk image</a>. Then
        create a VM from it. Existing VMs can be imported in the same way, as OVA or XVA files.
      </EmptyState>
    </div>
  );
}

/** The layout as text, so that the columns keep their identity, and the rows are not rendered again, until it differs. */
const layoutKey = computed(() => JSON.stringify(layout.value));

const columns = computed((): Column<Vm>[] => {
  const { widths, namePx } = JSON.parse(layoutKey.value) as typeof layout.value;
  return [
    {
      label: "Name",
      px: namePx,
      value: (vm) => vm.name_label,
      cell: (vm) => (
        <div>
          <PowerState vm={vm} />
          <Name vm={vm} />
          <span class="activity">{activityOf(vm) || hostProblemOf(vm)}</span>
        </div>
      ),
    },
    ...Object.entries(COLUMNS).map(
      ([id, { label, text, amount }]): Column<Vm> => ({
        label,
        px: lookUp(widths, id),
        isHidden: !lookUp(widths, id),
        kind: amount && "numeric",
        value: amount ?? text,
        cell: text,
      }),
    ),
  ];
});

function VmTable() {
  return (
    <Table
      label="VMs"
      class="vm-table"
      rows={taggedVms.value}
      columns={columns.value}
      keyOf={(vm) => vm.ref}
      nameOf={(vm) => vm.name_label}
      search={filterBySearch}
      isPresorted
      current={selectedVm.value?.ref}
      actions={
        layout.value.hasAction && !pastRecords.value && isPermitted("VM.start")
          ? renderPowerButton
          : undefined
      }
      selection={{ keys: selectedRefs, allLabel: "Select all listed VMs" }}
      virtualWidth={width}
      empty={<NoMatches />}
    />
  );
}

function renderPowerButton(vm: Vm) {
  const action = vm.power_state === "Running" ? COMMON_ACTIONS[0]! : startActionFor(vm);
  return (
    <OperationButton
      vm={vm}
      operation={action.operation}
      label={`${action.label} ${vm.name_label}`}
      onClick={() => void performAction(vm, action)}
    >
      {action.label}
    </OperationButton>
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
  if (!GENERATED_NAME.test(name))
    return (
      <a href={href} title={name}>
        <span>{name}</span>
      </a>
    );
  return (
    <a href={href} title={name} aria-label={name}>
      <span>{name.slice(0, -SUFFIX_LENGTH)}</span>
      {name.slice(-SUFFIX_LENGTH)}
    </a>
  );
}
