// Follows the pool with event.from: `records` always has what the pool last said.

import { batch, computed, effect, signal, type ReadonlySignal, type Signal } from "@preact/signals";
import { isKnown, WANTED_FIELDS, type Ref } from "./records";
import { emptyTables, named, read, type ClassName, type Snapshot, type Table, type Tables } from "./tables";
import { callAs, callUntil, connection, Failure, findLeader, pause, RETRY_MS, Unreachable } from "./xenapi";

/** What the picture of the pool needs, and what is asked for only once somebody opens a VM. */
const PICTURE: ClassName[] = ["pool", "host", "host_metrics", "vm", "task", "message"];
const DEVICES: ClassName[] = ["console", "vm_guest_metrics", "sr", "pbd", "vdi", "vbd", "vif", "network", "pif", "subject", "vm_backup", "vm_group", "vmss"];

/** Changes whenever a guest is busier than before, which nobody needs to know at once. */
const FIGURES: ClassName[] = ["vm_metrics"];

const NAMES = [...PICTURE, ...DEVICES, ...FIGURES];

/** The records as they are now. */
export const present = emptyTables(NAMES);

/** The records at an earlier moment, while the page shows that. */
export const past = signal<Tables | null>(null);

/** The records that the page shows. */
export const records = Object.fromEntries(
  NAMES.map((name) => [name, computed(() => (past.value ?? present)[name].value)]),
) as unknown as { [Name in ClassName]: ReadonlySignal<Table<Name>> };

/** How long a call waits for news, and the page for its answer: a server whose machine has died is noticed only by its silence. */
export const WAIT_S = 4;
export const ANSWER_MS_MAX = 6_000;
/** Many records may come over a slow line. */
const ANSWER_MS_LARGE_MAX = 60_000;
const FIGURES_MS = 10_000;
/** After news, the page has some time for whoever uses it: the more VMs there are, the longer drawing takes. */
const REST_MS_PER_VM = 0.05;

interface News {
  token: string;
  events: { class: ClassName; operation: "add" | "mod" | "del"; ref: Ref; obj_uuid: string; snapshot?: Snapshot }[];
}

/** The VM that somebody has opened: what it has is read first. */
export const opened = signal<Ref | undefined>(undefined);

/** Resolved once the picture is complete, or what it says of the opened VM: until then, nothing else takes the browser's time. */
export const complete = Promise.withResolvers<void>();
effect(() => {
  const vm = present.vm.value.get(opened.value ?? "");
  if (vm && isKnown(vm)) complete.resolve();
});

/** Follow the pool for as long as the page is open. */
export const followPool = () => follow(PICTURE);

let devices: Promise<never[]> | undefined;

/** Follow disks, networks and consoles as well, from the first call on. */
export function followDevices(): void {
  devices ??= complete.promise.then(() => Promise.all([follow(DEVICES), follow(FIGURES, FIGURES_MS)]));
}

async function follow(names: ClassName[], restMs = 0): Promise<never> {
  let token = "";
  for (;;) {
    try {
      token ||= await begin(names);
      const news = await callUntil<News>(
        AbortSignal.timeout(ANSWER_MS_MAX),
        "event.from",
        names,
        token,
        connection.peek() === "lost" ? 0 : WAIT_S, // that it answers is news then
        WANTED_FIELDS,
      );
      show(news);
      token = news.token;
      connection.value = "live";
      await pause(restMs || REST_MS_PER_VM * present.vm.peek().size);
    } catch (error) {
      // A token outlives its leader; one that is refused belongs to another log, for example after a restore, or to other rights.
      if (error instanceof Failure && ["EVENT_FROM_TOKEN_PARSE_FAILURE", "EVENTS_LOST"].includes(error.code)) token = "";
      else if (!(error instanceof Failure || error instanceof Unreachable)) throw error;
      if (connection.peek()) connection.value = "lost";
      await pause(RETRY_MS);
      await findLeader();
    }
  }
}

/** The opened VM and what it has, as far as that is known. */
function awaited(): Ref[] {
  const vm = records.vm.peek().get(opened.peek() ?? "");
  if (!vm) return [];
  const disks = vm.VBDs.map((ref) => records.vbd.peek().get(ref)?.VDI ?? "");
  return [vm.ref, vm.guest_metrics, vm.metrics, ...vm.consoles, ...vm.VBDs, ...vm.VIFs, ...disks];
}

/** Get all records, and return from where on to follow. */
async function begin(names: ClassName[]): Promise<string> {
  // Each part has time of its own: all together may take minutes, and whoever gave up then would never get to the end.
  const { token, rest } = await read(present, names, (...call) => callUntil(AbortSignal.timeout(ANSWER_MS_LARGE_MAX), ...call), awaited);
  connection.value = "live";
  await rest();
  complete.resolve();
  return token;
}

/** The records as a session that looks back sees them, the log's sequence there, and what gets the rest and ends the session. */
export async function recordsIn(session: Ref, left: AbortSignal) {
  const tables = emptyTables(NAMES);
  const { token, rest } = await read(tables, NAMES, (...call) => (left.throwIfAborted(), callAs(session, ...call)), awaited);
  return { tables, sequence: Number(token.split(",")[0]), rest: () => rest().finally(() => void callAs(session, "session.logout")) };
}

/** Change the tables by these events. */
function show({ events }: News): void {
  const changed = new Map<ClassName, Map<Ref, Snapshot>>();
  for (const { class: name, ref, obj_uuid: uuid, snapshot } of events) {
    const table = changed.get(name) ?? new Map<Ref, Snapshot>(present[name].peek());
    changed.set(name, table);
    const record = snapshot && Object.assign(snapshot, { ref, uuid });
    if (record) table.set(ref, name === "vm" ? named(record) : record);
    else table.delete(ref);
  }
  batch(() => {
    for (const [name, table] of changed) (present[name] as Signal<unknown>).value = table;
  });
}
