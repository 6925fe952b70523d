// The Hosts view: each host with its load and VMs, and the VMs that are not running.
//
// This view is part of the initial download, because it shows the results of a search from the dashboard.

import { computed, signal, useSignal } from "@preact/signals";
import type { RefObject } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { pastRecords } from "../api/live";
import { isPermitted } from "../api/role";
import { reportFailure } from "../api/tasks";
import type { Vm } from "../api/records";
import { plan } from "./shown-plan";
import {
  performAction,
  shutdownActionFor,
  startActionFor,
  moveActionFor,
  type Action,
} from "../vm/actions";
import { loadOf, loadOfVm } from "../model/load";
import { filterBySearch, hostMatchesSearch, query } from "../model/search";
import {
  activityOf,
  stoppedVms,
  formatBytes,
  navigate,
  guests,
  hostMemoryOf,
  hosts,
  isJoining,
  linkTo,
  memoryOf,
  openVm,
  type HostView,
  formatCount,
} from "../model/view";
import { EmptyState, NoMatches } from "../card";
import { Icon } from "../icon";
import { lazy, registerPreload } from "../lazy";
import { Badge, formatPercent } from "../severity";
import { currentSection, SectionTabs } from "../tabs";
import { PowerState } from "../vm/power-state";
import { Conditions, HostStatus, stateOf } from "./host-status";
import { Boundary } from "../boundary";

const HostTable = lazy(async () => (await import("./host-table")).HostTable);
const Recommendations = lazy(async () => (await import("./balance")).Recommendations);
const loadAddHost = registerPreload(() => import("./add-host"));

// With more VMs than this, the view becomes unreadable and slow. It then shows only a few VMs per host and links to the
// VM table for the rest.
const SHOW_ALL_VMS_MAX = 600;
const TILE_BUDGET = 150;
const TILES_PER_HOST_MIN = 6;
const tilesPerHost = computed(() =>
  guests.value.length <= SHOW_ALL_VMS_MAX
    ? SHOW_ALL_VMS_MAX
    : Math.max(TILES_PER_HOST_MIN, Math.floor(TILE_BUDGET / (hosts.value.length + 1))),
);

const draggedVm = signal<Vm | null>(null);

/** Return whether an element is, or has been, near the viewport. */
function useIsNearViewport(element: RefObject<HTMLElement | null>): boolean {
  const isNear = useSignal(false);
  useLayoutEffect(() => {
    const observer = new IntersectionObserver(
      ([entry]) => (isNear.value ||= entry!.isIntersecting),
      { rootMargin: "50%" },
    );
    observer.observe(element.current!);
    return () => observer.disconnect();
  }, []);
  return isNear.value;
}

/** Return event handlers that perform `action` on a VM that is dropped. Without an action, they accept no drop. */
const dropHandlers = (action: Action | undefined) => ({
  onDragOver: (event: DragEvent) => action && event.preventDefault(),
  onDrop: (event: DragEvent) => {
    event.preventDefault();
    if (draggedVm.value && action) void performAction(draggedVm.value, action);
    draggedVm.value = null;
  },
});

const SECTIONS = { "": "Placement", table: "List" };

export function HostsView() {
  return (
    <>
      <div class="toolbar">
        <SectionTabs sections={SECTIONS} />
        <AddHost />
      </div>
      <Boundary>
        <Recommendations />
      </Boundary>
      {currentSection(SECTIONS) ? <HostTable rows={hosts.value} /> : <HostGrid />}
    </>
  );
}

function HostGrid() {
  const stopped = filterBySearch(stoppedVms.value);
  const stopAction = draggedVm.value ? shutdownActionFor(draggedVm.value) : undefined;
  const shown = query.value
    ? hosts.value.filter((host) => hostMatchesSearch(host) || filterBySearch(host.vms).length > 0)
    : hosts.value;
  return (
    <>
      <div class="hosts">
        {shown.map((host) => (
          <Boundary key={host.ref}>
            <HostCard host={host} />
          </Boundary>
        ))}
        {(stopped.length > 0 || stopAction) && (
          <section
            class={stopAction ? "card host target" : "card host"}
            aria-label="Not running"
            {...dropHandlers(stopAction)}
          >
            <h2>
              <Icon name="power" />
              Not running
            </h2>
            <VmTiles vms={stopped} searchTerm="halted" />
          </section>
        )}
      </div>
      {query.value && shown.length + stopped.length === 0 && <NoMatches />}
      {!query.value && hosts.value.length === 0 && <EmptyState icon="host" title="No hosts yet" />}
    </>
  );
}

function AddHost() {
  const add = () =>
    void reportFailure(
      "Add host",
      loadAddHost().then(({ addHost }) => addHost()),
    );
  return (
    <button
      type="button"
      disabled={!!pastRecords.value || !isPermitted("pool.create_join_token")}
      onClick={add}
    >
      <Icon name="add" />
      Add host…
    </button>
  );
}

function HostCard({ host }: { host: HostView }) {
  const action = draggedVm.value ? moveActionFor(draggedVm.value, host) : undefined;
  const card = useRef<HTMLElement>(null);
  const isRendered = useIsNearViewport(card) || guests.value.length <= SHOW_ALL_VMS_MAX;
  const classes = [
    "card",
    "host",
    !host.live && !isJoining(host) && "dead",
    draggedVm.value && (action ? "target" : "no-target"),
  ];
  return (
    <section
      ref={card}
      class={classes.filter(Boolean).join(" ")}
      aria-label={`Host ${host.name_label}`}
      {...dropHandlers(action)}
    >
      <h2>
        <Icon name="host" />
        <a href={linkTo({ host: host.uuid })}>{host.name_label}</a>
        {host.isLeader && (
          <Badge tone="info" title="This host runs the leader">
            leader
          </Badge>
        )}
        {stateOf(host) !== "available" && <HostStatus host={host} />}
      </h2>
      <Conditions host={host} />
      {host.memoryTotal > 0 && <Meters host={host} />}
      {/* If the host itself matches the search, all of its VMs are shown. */}
      {isRendered && (
        <VmTiles
          vms={hostMatchesSearch(host) ? host.vms : filterBySearch(host.vms)}
          searchTerm={host.name_label}
        />
      )}
    </section>
  );
}

function Meters({ host }: { host: HostView }) {
  const cpu = loadOf(host.uuid);
  const expected = plan.value?.moves.get(host.ref) ?? [];
  const memory = `${formatBytes(host.memoryUsed)} of ${formatBytes(host.memoryTotal)}`;
  const widthOf = (bytes: number) => ({ width: `${(100 * bytes) / (host.memoryTotal || 1)}%` });
  return (
    <dl class="meters">
      {!pastRecords.value && (
        <>
          <dt>CPU</dt>
          <dd class="bar">{cpu !== undefined && <span style={{ width: `${100 * cpu}%` }} />}</dd>
          <dd>{formatPercent(cpu)}</dd>
        </>
      )}
      <dt>Memory</dt>
      <dd class="bar">
        {host.memory_overhead > 0 && (
          <span
            class="is-neutral"
            title={`Not offered to VMs: ${formatBytes(host.memory_overhead)}`}
            style={widthOf(host.memory_overhead)}
          />
        )}
        {host.vms.length > tilesPerHost.value && (
          <span style={widthOf(host.memoryUsed - host.memory_overhead)} />
        )}
        {host.vms.length <= tilesPerHost.value &&
          host.vms.map((vm) => (
            <span
              key={vm.ref}
              class={vm.uuid === openVm.value ? "selected" : ""}
              title={`${vm.name_label}: ${formatBytes(memoryOf(vm))}`}
              style={widthOf(hostMemoryOf(vm))}
            />
          ))}
        {expected.map((vm) => (
          <span
            key={vm.ref}
            class="expected"
            title={`${vm.name_label} would move to this host`}
            style={widthOf(hostMemoryOf(vm))}
          />
        ))}
      </dd>
      <dd>{memory}</dd>
    </dl>
  );
}

/**
 * The tiles of at most `tilesPerHost` VMs. If there are more, a link opens the VM table with
 * `searchTerm` added to the search. Renders nothing for an empty list.
 */
function VmTiles({ vms, searchTerm }: { vms: Vm[]; searchTerm: string }) {
  const count = tilesPerHost.value;
  if (vms.length === 0) return null;
  return (
    <ul class="vms">
      {vms.slice(0, count).map((vm) => (
        <Boundary key={vm.ref} as="li">
          <VmTile vm={vm} />
        </Boundary>
      ))}
      {vms.length > count && (
        <li>
          <a
            class="vm"
            href={linkTo({ view: "vms", search: `${query.value} ${searchTerm}`.trim() })}
          >
            {formatCount(vms.length - count)} more…
          </a>
        </li>
      )}
    </ul>
  );
}

function VmTile({ vm }: { vm: Vm }) {
  const activity = activityOf(vm);
  const isOpen = vm.uuid === openVm.value;
  const load = loadOfVm(vm);
  return (
    <li>
      <a
        class={`vm ${vm.power_state.toLowerCase()}${activity ? " busy" : ""}`}
        href={linkTo(isOpen ? {} : { vm: vm.uuid })}
        aria-current={isOpen}
        draggable
        onDragStart={(event) => {
          event.dataTransfer?.setData("text/plain", vm.name_label);
          draggedVm.value = vm;
        }}
        onDragEnd={() => (draggedVm.value = null)}
      >
        <PowerState vm={vm} />
        <span class="name" title={vm.name_label}>
          {vm.name_label}
        </span>
        {/* The usage is not part of the link's name, which would otherwise change every few seconds. */}
        {load !== undefined && (
          <span class="load" title="CPU usage" aria-hidden="true">
            {formatPercent(load)}
          </span>
        )}
        {activity && <span class="activity">{activity}</span>}
      </a>
      {!activity && !pastRecords.value && <Shortcut vm={vm} />}
    </li>
  );
}

/**
 * A button that opens the console of a running VM, or starts, resumes or unpauses any other VM. It replaces the state
 * icon on hover or keyboard focus.
 */
function Shortcut({ vm }: { vm: Vm }) {
  const action = startActionFor(vm);
  const isRunning = vm.power_state === "Running";
  const label = `${isRunning ? "Console" : action.label} ${vm.name_label}`;
  const onClick = isRunning
    ? () => navigate({ vm: vm.uuid, tab: "console" })
    : () => void performAction(vm, action);
  return (
    <button type="button" class="shortcut" aria-label={label} title={label} onClick={onClick}>
      <Icon name={isRunning ? "console" : "start"} />
    </button>
  );
}
