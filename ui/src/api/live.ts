// Keeps a local copy of the pool's records up to date by long-polling event.from.

import type { Callable, ParametersOf } from "./methods";
import { batch, computed, effect, signal, type ReadonlySignal, type Signal } from "@preact/signals";
import { isFullyLoaded, REQUESTED_FIELDS, type Ref, type Vdi } from "./records";
import {
  emptyTables,
  withDisplayName,
  loadTables,
  type ClassName,
  type Loaded,
  type Snapshot,
  type Table,
  type Tables,
  BATCH_SIZE,
  decodeRecords,
  type Result,
} from "./tables";
import {
  callInSession,
  callWithDeadline,
  connection,
  ApiError,
  findLeader,
  sleep,
  RETRY_DELAY_MS,
  UnreachableError,
  call,
} from "./xenapi";

/** The classes that the Hosts view needs. DETAIL_CLASSES are loaded only when a view or panel needs them. */
const OVERVIEW_CLASSES: ClassName[] = ["pool", "host", "host_metrics", "vm", "task", "message"];
const DETAIL_CLASSES: ClassName[] = [
  "console",
  "vm_guest_metrics",
  "sr",
  "pbd",
  "vdi",
  "vbd",
  "vif",
  "network",
  "pif",
  "subject",
  "vm_backup",
  "security_group",
  "vm_group",
  "vmss",
];

/** These classes change with every change in a guest's load, so they are polled less often. */
const METRICS_CLASSES: ClassName[] = ["vm_metrics"];

const ALL_CLASSES = [...OVERVIEW_CLASSES, ...DETAIL_CLASSES, ...METRICS_CLASSES];

/** The current records. */
export const currentRecords = emptyTables(ALL_CLASSES);

/** The records at an earlier point in time while the history is shown; otherwise null. */
export const pastRecords = signal<Tables | null>(null);

/** The records to display: historical if a point in time is selected, otherwise current. */
export const records = Object.fromEntries(
  ALL_CLASSES.map((name) => [
    name,
    computed(() => (pastRecords.value ?? currentRecords)[name].value),
  ]),
) as unknown as { [Name in ClassName]: ReadonlySignal<Table<Name>> };

/**
 * The long-poll duration and the response timeout. A master whose machine has failed can be detected only by a timeout.
 */
export const LONG_POLL_S = 4;
export const POLL_TIMEOUT_MS = 6_000;
/** The timeout for bulk reads, which may transfer many records over a slow connection. */
const BULK_TIMEOUT_MS = 60_000;
const METRICS_POLL_INTERVAL_MS = 10_000;
/** The delay between polls, per VM. Rendering takes longer with more VMs, and the delay leaves time for user input. */
const POLL_DELAY_MS_PER_VM = 0.05;

interface EventBatch {
  token: string;
  events: {
    class: ClassName;
    ref: Ref;
    obj_uuid: string;
    snapshot?: Snapshot;
  }[];
}

/** The VM whose panel is open. Its records are loaded first. */
export const priorityVm = signal<Ref | undefined>(undefined);

/** Resolves when the overview classes, or the open VM's record, are fully loaded. Other loading waits for it. */
export const initialLoad = Promise.withResolvers<void>();
effect(() => {
  const vm = currentRecords.vm.value.get(priorityVm.value ?? "");
  if (vm && isFullyLoaded(vm)) initialLoad.resolve();
});

/** Watch the overview classes for as long as the web UI is open. */
export const watchPool = () => watch(OVERVIEW_CLASSES);

/** Whether all records of the detail classes have been loaded once. */
export const hasDetails = signal(false);

let isWatchingDetails = false;

/**
 * Start watching the detail classes (disks, networks and so on) and the VM metrics, once
 * `initialLoad` has resolved. Later calls have no effect.
 */
export function watchDetails(): void {
  if (isWatchingDetails) return;
  isWatchingDetails = true;
  void initialLoad.promise.then(() =>
    Promise.all([watch(DETAIL_CLASSES), watch(METRICS_CLASSES, METRICS_POLL_INTERVAL_MS)]),
  );
}

/**
 * Load the classes `names`, then long-poll their changes forever, following the leader and updating
 * `connection`. `delayMs` is the pause between polls; 0 selects a pause that grows with the number
 * of VMs. After any error, polling resumes; if the token was rejected, the classes are loaded again.
 */
async function watch(names: ClassName[], delayMs = 0): Promise<never> {
  let token = "";
  for (;;) {
    try {
      token ||= await loadInitialRecords(names);
      const eventBatch = (await callWithDeadline(
        AbortSignal.timeout(POLL_TIMEOUT_MS),
        "event.from",
        names,
        token,
        connection.peek() === "lost" ? 0 : LONG_POLL_S, // after a connection loss, return immediately to report the recovery
        REQUESTED_FIELDS,
      )) as EventBatch;
      applyEvents(eventBatch);
      token = eventBatch.token;
      connection.value = "live";
      await sleep(delayMs || POLL_DELAY_MS_PER_VM * currentRecords.vm.peek().size);
    } catch (error) {
      // A token stays valid across leader changes. It is rejected if it belongs to another event log (for example after
      // a restore) or to other permissions.
      if (
        error instanceof ApiError &&
        ["EVENT_FROM_TOKEN_PARSE_FAILURE", "EVENTS_LOST"].includes(error.code)
      )
        token = "";
      else if (!(error instanceof ApiError || error instanceof UnreachableError))
        console.error(error);
      if (connection.peek()) connection.value = "lost";
      await sleep(RETRY_DELAY_MS);
      await findLeader();
    }
  }
}

/**
 * Return the references of the open VM and of its metrics, consoles, VBDs, VIFs and VDIs, as far as
 * they are known. Empty if no VM is open.
 */
function priorityRefs(): Ref[] {
  const vm = records.vm.peek().get(priorityVm.peek() ?? "");
  if (!vm) return [];
  const disks = vm.VBDs.map((ref) => records.vbd.peek().get(ref)?.VDI ?? "");
  return [vm.ref, vm.guest_metrics, vm.metrics, ...vm.consoles, ...vm.VBDs, ...vm.VIFs, ...disks];
}

/**
 * Load all records of the given classes, and return the token for event.from. Sets `connection` to
 * "live" after the first response, and resolves `initialLoad` at the end. Loading a large pool takes
 * minutes, so changes are applied between the batches.
 */
async function loadInitialRecords(names: ClassName[]): Promise<string> {
  // Each batch has its own timeout. The whole load may take minutes, and might never finish under a single timeout.
  const callApi = <M extends Callable>(method: M, ...parameters: ParametersOf<M>) =>
    callWithDeadline(AbortSignal.timeout(BULK_TIMEOUT_MS), method, ...parameters);
  const isDetails = names === DETAIL_CLASSES;
  if (isDetails) hasDetails.value = false;
  let { token, loadRemaining } = await loadTables(currentRecords, names, callApi, priorityRefs);
  connection.value = "live";
  await loadRemaining(
    async (loaded) => {
      const eventBatch = (await callApi(
        "event.from",
        names,
        token,
        0,
        REQUESTED_FIELDS,
      )) as EventBatch;
      applyEvents(eventBatch, loaded);
      token = eventBatch.token;
    },
    isDetails ? deferSnapshotRecords() : undefined,
  );
  if (isDetails) {
    // A snapshot's disk may be attached to a VM, for example by a backup program.
    await loadDeferred(
      "vdi",
      [...currentRecords.vbd.peek().values()].map(({ VDI }) => VDI),
    );
    hasDetails.value = true;
  }
  initialLoad.resolve();
  return token;
}

/**
 * The objects that have not been loaded, with their classes: the devices and disks of snapshots, and base images. They
 * are most of a large pool's records, and few views need them. An event about an object loads it.
 */
export const deferred = new Map<Ref, ClassName>();

/** Empty `deferred`, and return a function that adds an object to it if appropriate, and returns whether it did. */
function deferSnapshotRecords() {
  deferred.clear();
  const snapshots = [...currentRecords.vm.peek().values()].filter((vm) => vm.is_a_snapshot);
  const devices = new Set(snapshots.flatMap((vm) => [...vm.VBDs, ...vm.VIFs]));
  return (name: ClassName, { ref, is_a_snapshot, managed }: Snapshot & Partial<Vdi>) => {
    if (name === "vdi" ? is_a_snapshot || !managed : devices.has(ref)) deferred.set(ref, name);
    return deferred.has(ref);
  };
}

/** Load those of `refs` that are deferred objects of one class, and publish them in one update. */
export async function loadDeferred(name: ClassName, refs: Ref[]): Promise<void> {
  const wanted = refs.filter((ref) => deferred.get(ref) === name);
  const fetched: Snapshot[] = [];
  for (let start = 0; start < wanted.length; start += BATCH_SIZE) {
    const [fields, part] = [
      { [name]: REQUESTED_FIELDS[name] ?? [] },
      wanted.slice(start, start + BATCH_SIZE),
    ];
    fetched.push(
      ...decodeRecords(((await call("event.get_tables", fields, part)) as Result).tables, name),
    );
  }
  // If an object is no longer deferred, an event has brought a record that the following events keep up to date.
  const events = fetched
    .filter(({ ref }) => deferred.has(ref))
    .map((snapshot) => ({ class: name, ref: snapshot.ref, obj_uuid: snapshot.uuid!, snapshot }));
  applyEvents({ events });
}

/**
 * Load the records that a historical session sees.
 *
 * Returns the tables, the event log's sequence number at that time, and a function that loads the remaining fields and
 * logs the session out.
 */
export async function loadHistoricalRecords(session: Ref, abortSignal: AbortSignal) {
  const tables = emptyTables(ALL_CLASSES);
  const { token, loadRemaining } = await loadTables(
    tables,
    ALL_CLASSES,
    (...call) => {
      abortSignal.throwIfAborted();
      return callInSession(session, ...call);
    },
    priorityRefs,
  );
  return {
    tables,
    sequence: Number(token.split(",")[0]),
    loadRemaining: () =>
      loadRemaining().finally(() => void callInSession(session, "session.logout")),
  };
}

/**
 * Apply a batch of events to the current records, in one update, and to `loaded`. An event without
 * a snapshot deletes its record. A VM with a blank name gets its UUID as its name.
 */
function applyEvents({ events }: Pick<EventBatch, "events">, loaded?: Loaded): void {
  const changed = new Map<ClassName, Map<Ref, Snapshot>>();
  for (const { class: name, ref, obj_uuid: uuid, snapshot } of events) {
    const table = changed.get(name) ?? new Map<Ref, Snapshot>(currentRecords[name].peek());
    changed.set(name, table);
    deferred.delete(ref);
    const record = snapshot && Object.assign(snapshot, { ref, uuid });
    for (const each of [table, loaded?.get(name)])
      if (record) each?.set(ref, name === "vm" ? withDisplayName(record) : record);
      else each?.delete(ref);
  }
  batch(() => {
    for (const [name, table] of changed) (currentRecords[name] as Signal<unknown>).value = table;
  });
}
