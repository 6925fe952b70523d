// The picture of the pool: each host with its load and its VMs, and the VMs that are on none.

import { computed, signal, useSignal } from "@preact/signals";
import type { RefObject } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { past } from "../api/live";
import { may } from "../api/role";
import { attempt } from "../api/tasks";
import type { Vm } from "../api/records";
import { plan } from "../host/plan";
import { act, wayOff, wayOn, wayTo, type Action } from "../vm/actions";
import { loadOf, loadOfVm } from "./load";
import { found, isHostFound, query } from "./search";
import { statusOf } from "./unresponsive";
import {
  activityOf,
  hostProblemOf,
  atRest,
  formatBytes,
  go,
  guests,
  hosts,
  isJoining,
  linkTo,
  memoryOf,
  openVm,
  pool,
  type HostView,
} from "./view";

// With more VMs, nobody sees anything, and the page becomes slow: then there are some of each host, and the list of VMs has the others.
const ALL_SHOWN_MAX = 600;
const SOME_SHOWN = 150;
const SHOWN_OF_HOST_MIN = 6;
const shownOfHost = computed(() =>
  guests.value.length <= ALL_SHOWN_MAX ? ALL_SHOWN_MAX : Math.max(SHOWN_OF_HOST_MIN, Math.floor(SOME_SHOWN / (hosts.value.length + 1))),
);

const dragged = signal<Vm | null>(null);

/** Whether an element is or was near what is in sight. */
function useIsNear(element: RefObject<HTMLElement | null>): boolean {
  const isNear = useSignal(false);
  useLayoutEffect(() => {
    const observer = new IntersectionObserver(([entry]) => (isNear.value ||= entry!.isIntersecting), { rootMargin: "50%" });
    observer.observe(element.current!);
    return () => observer.disconnect();
  }, []);
  return isNear.value;
}

/** Lets a part of the page take the dragged VM, if that is possible. */
const taking = (way: Action | undefined) => ({
  onDragOver: (event: DragEvent) => way && event.preventDefault(),
  onDrop: (event: DragEvent) => {
    event.preventDefault();
    if (dragged.value && way) void act(dragged.value, way);
    dragged.value = null;
  },
});

export function HostGrid() {
  const resting = found(atRest.value);
  const off = dragged.value ? wayOff(dragged.value) : undefined;
  const shown = query.value ? hosts.value.filter((host) => isHostFound(host) || found(host.vms).length > 0) : hosts.value;
  return (
    <>
      <div class="hosts">
        {shown.map((host) => <HostCard key={host.ref} host={host} />)}
        {(resting.length > 0 || off) && (
          <section class={off ? "card host target" : "card host"} aria-label="Not running" {...taking(off)}>
            <h2>Not running</h2>
            <VmTiles vms={resting} where="halted" />
          </section>
        )}
        {!query.value && <FirstSteps />}
        {query.value && shown.length + resting.length === 0 && <p>Nothing is called that.</p>}
        {!query.value && hosts.value.length === 0 && <p>The pool has no hosts yet.</p>}
      </div>
      {!query.value && <AddMachine />}
    </>
  );
}

/** Only what `vmpool pool init` has made knows its machines, and can let others in. */
function AddMachine() {
  if (past.value || !may("pool.create_join_token") || Object.keys(pool.value?.machines ?? {}).length === 0) return null;
  const add = () => void attempt("Add a machine", import("../host/joining").then(({ addMachine }) => addMachine()));
  return <button class="adding" onClick={add}>Add a machine…</button>;
}

/** What to do in a pool without VMs. */
export function FirstSteps() {
  if (guests.value.length > 0 || past.value) return null;
  return (
    <section class="card" aria-label="First steps">
      <h2>No VMs yet</h2>
      <p>
        First <a href={linkTo({ view: "storage" })}>bring an installer</a>, an ISO file, or the image of a disk. Then “New VM” makes one from it.
        VMs from elsewhere, as OVA or XVA files, are brought in the same way.
      </p>
    </section>
  );
}

function HostCard({ host }: { host: HostView }) {
  const way = dragged.value ? wayTo(dragged.value, host) : undefined;
  const state = statusOf(host) || (host.enabled ? "" : "takes no new VMs");
  const card = useRef<HTMLElement>(null);
  const isDrawn = useIsNear(card) || guests.value.length <= ALL_SHOWN_MAX;
  const classes = ["card", "host", !host.live && !isJoining(host) && "dead", dragged.value && (way ? "target" : "no-target")];
  return (
    <section
      ref={card}
      class={classes.filter(Boolean).join(" ")}
      aria-label={`Host ${host.name_label}`}
      {...taking(way)}
    >
      <h2>
        <a href={linkTo({ host: host.uuid })}>{host.name_label}</a>
        {host.isMaster && <span class="badge" title="The pool's master">master</span>}
        {state && <span class="badge warning">{state}</span>}
      </h2>
      {host.memoryTotal > 0 && <Meters host={host} />}
      {/* A host that was found itself is shown with all that runs there. */}
      {isDrawn && <VmTiles vms={isHostFound(host) ? host.vms : found(host.vms)} where={host.name_label} />}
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
      {!past.value && (
        <>
          <dt>CPU</dt>
          <dd class="bar">{cpu !== undefined && <span style={{ width: `${100 * cpu}%` }} />}</dd>
          <dd>{cpu === undefined ? "–" : `${Math.round(100 * cpu)} %`}</dd>
        </>
      )}
      <dt>Memory</dt>
      <dd class="bar">
        {host.vms.length > shownOfHost.value && <span style={widthOf(host.memoryUsed)} />}
        {host.vms.length <= shownOfHost.value && host.vms.map((vm) => (
          <span
            key={vm.ref}
            class={vm.uuid === openVm.value ? "selected" : ""}
            title={`${vm.name_label}: ${formatBytes(memoryOf(vm))}`}
            style={widthOf(memoryOf(vm))}
          />
        ))}
        {expected.map((vm) => (
          <span
            key={vm.ref}
            class="expected"
            title={`${vm.name_label} would come`}
            style={widthOf(memoryOf(vm))}
          />
        ))}
      </dd>
      <dd>{memory}</dd>
    </dl>
  );
}

/** `where` finds them in the list of VMs. */
function VmTiles({ vms, where }: { vms: Vm[]; where: string }) {
  const count = shownOfHost.value;
  if (vms.length === 0) return null;
  return (
    <ul class="vms">
      {vms.slice(0, count).map((vm) => <VmTile key={vm.ref} vm={vm} />)}
      {vms.length > count && (
        <li>
          <a class="vm" href={linkTo({ view: "vms", search: `${query.value} ${where}`.trim() })}>{vms.length - count} more…</a>
        </li>
      )}
    </ul>
  );
}

function VmTile({ vm }: { vm: Vm }) {
  const activity = activityOf(vm);
  const isOpen = vm.uuid === openVm.value;
  return (
    <li>
      <a
        class={`vm ${vm.power_state.toLowerCase()}${activity ? " busy" : ""}`}
        href={linkTo(isOpen ? {} : { vm: vm.uuid })}
        aria-current={isOpen}
        draggable
        onDragStart={(event) => {
          event.dataTransfer?.setData("text/plain", vm.name_label);
          dragged.value = vm;
        }}
        onDragEnd={() => (dragged.value = null)}
      >
        <PowerState vm={vm} />
        <span class="name" title={vm.name_label}>{vm.name_label}</span>
        {activity && <span class="activity">{activity}</span>}
        <span class="load" style={{ width: `${100 * (loadOfVm(vm.uuid) ?? 0)}%` }} />
      </a>
      {!activity && !past.value && <Shortcut vm={vm} />}
    </li>
  );
}

/** What most people want next of a VM: it appears in place of its state, under the mouse, or with the keyboard's focus. */
function Shortcut({ vm }: { vm: Vm }) {
  const way = wayOn(vm);
  const isRunning = vm.power_state === "Running";
  const label = `${isRunning ? "Console" : way.label} ${vm.name_label}`;
  const work = isRunning ? () => go({ vm: vm.uuid, tab: "console" }) : () => void act(vm, way);
  return <button class="shortcut" aria-label={label} title={label} onClick={work}>{isRunning ? ">_" : "▶"}</button>;
}

export function PowerState({ vm }: { vm: Vm }) {
  const problem = hostProblemOf(vm);
  const label = problem ? `${vm.power_state}? ${problem}` : vm.power_state;
  return <span class={`state ${problem ? "unknown" : vm.power_state.toLowerCase()}`} role="img" aria-label={label} title={label} />;
}
