// Loads whole tables in two phases: first the fields that lists display, then the other fields in small batches.

import type { Call } from "./methods";
import { batch, signal, type Signal } from "@preact/signals";
import {
  byName,
  compareNames,
  EMPTY_VM,
  INITIAL_FIELDS,
  REQUESTED_FIELDS,
  type Classes,
  type Ref,
  type Vm,
} from "./records";
import { sleep } from "./xenapi";

export type ClassName = keyof Classes;
export type Table<Name extends ClassName> = ReadonlyMap<Ref, Classes[Name]>;
export type Tables = { [Name in ClassName]: Signal<Table<Name>> };

export type Snapshot = { ref: Ref; uuid?: string; name_label?: string };

/** A function that calls event.get_tables in some session. */
type ApiCall = (...call: Call<"event.get_tables">) => Promise<unknown>;

/** The result of event.get_tables: for each class, one array per field, all in the same row order. */
export interface Result {
  token: string;
  tables: Partial<Record<ClassName, { ref: Ref[] } & Record<string, unknown[]>>>;
}

/** The records that are being loaded, by class. They replace the published tables. */
export type Loaded = Map<ClassName, Map<Ref, Snapshot>>;

/**
 * Loads the remaining fields, and awaits `betweenBatches` before each batch except the first. It
 * omits the objects for which `defer` returns true, given their initial fields.
 */
type LoadRemaining = (
  betweenBatches?: (loaded: Loaded) => Promise<void>,
  defer?: (name: ClassName, record: Snapshot) => boolean,
) => Promise<void>;

/** The number of objects per request in the second phase. Small batches keep the browser and the master responsive. */
export const BATCH_SIZE = 500;

export const emptyTables = (names: ClassName[]) =>
  Object.fromEntries(names.map((name) => [name, signal(new Map())])) as unknown as Tables;

/**
 * Load the initial fields of the classes `names` into `target`.
 *
 * Returns the token for event.from and a function that loads the remaining fields. `priorityRefs`
 * returns the objects that the user is waiting for, which are loaded first. The tables of
 * INITIAL_FIELDS other than `vm` reach `target` only through the returned function.
 */
export async function loadTables(
  target: Tables,
  names: ClassName[],
  callApi: ApiCall,
  priorityRefs: () => Ref[],
): Promise<{ token: string; loadRemaining: LoadRemaining }> {
  const fields = names.map((name) => [name, INITIAL_FIELDS[name] ?? REQUESTED_FIELDS[name] ?? []]);
  const response = callApi("event.get_tables", Object.fromEntries(fields)) as Promise<Result>;
  // Create the collator while the request is in flight. The request is sent only after this function has yielded.
  setTimeout(() => compareNames("", ""));
  const { token, tables } = await response;
  const loaded = new Map(
    names.map((name) => [name, buildTable(decodeRecords(tables, name), name)]),
  );
  const publish = (classNames: ClassName[]) =>
    batch(() => {
      for (const name of classNames)
        (target[name] as Signal<unknown>).value = new Map(loaded.get(name)!);
    });
  if (tables.vm) await sleep(0); // yield, so that the browser handles user input before it renders
  publish(names.filter((name) => name === "vm" || !INITIAL_FIELDS[name]));

  const loadRemaining: LoadRemaining = async (betweenBatches, defer) => {
    const pending = new Map<Ref, ClassName>();
    for (const name of names.filter((name) => INITIAL_FIELDS[name])) {
      for (const [ref, record] of loaded.get(name)!)
        if (!defer?.(name, record)) pending.set(ref, name);
      // Only VMs have default values for missing fields, so other incomplete records must never be published.
      if (name !== "vm") loaded.get(name)!.clear();
    }
    // After a reload, a table without pending objects may still have old records.
    const pendingClasses = new Set(pending.values());
    publish(names.filter((name) => INITIAL_FIELDS[name] && !pendingClasses.has(name)));
    for (let isFirst = true; pending.size > 0; isFirst = false) {
      if (!isFirst) await betweenBatches?.(loaded);
      const urgent = priorityRefs().filter((ref) => pending.has(ref));
      const batchRefs = [...urgent];
      if (urgent.length === 0)
        for (const ref of pending.keys()) if (batchRefs.push(ref) === BATCH_SIZE) break;
      const classes = [...new Set(batchRefs.map((ref) => pending.get(ref)!))];
      const requested = Object.fromEntries(
        classes.map((name) => [name, REQUESTED_FIELDS[name] ?? []]),
      );
      const response = (await callApi("event.get_tables", requested, batchRefs)) as Result;
      for (const name of classes)
        for (const record of decodeRecords(response.tables, name))
          loaded.get(name)!.set(record.ref, record);
      for (const ref of batchRefs) pending.delete(ref);
      // Publish the first batch immediately, so that the top of a list is usable while the rest loads.
      const [next] = pending.values();
      publish(classes.filter((name) => name !== next || isFirst || urgent.length > 0));
    }
  };
  return { token, loadRemaining };
}

/**
 * Index records by reference. VMs are first sorted by name, in place, which makes later sorting by
 * name fast.
 */
function buildTable(records: Snapshot[], name: ClassName): Map<Ref, Snapshot> {
  if (name === "vm") (records as Vm[]).sort(byName);
  return new Map(records.map((record) => [record.ref, record]));
}

/**
 * Convert the column-oriented result of event.get_tables for one class into records. VM records
 * inherit the fields that were not loaded from EMPTY_VM, and a blank VM name is replaced by the
 * UUID.
 */
export function decodeRecords(tables: Result["tables"], name: ClassName): Snapshot[] {
  const { ref: refs, ...columns } = tables[name]!;
  const records = refs.map(
    (ref): Record<string, unknown> => (name === "vm" ? { __proto__: EMPTY_VM, ref } : { ref }),
  );
  // Filling the records column by column is several times faster in browsers.
  for (const [field, values] of Object.entries(columns) as [keyof Snapshot, unknown[]][])
    records.forEach((record, row) => {
      record[field] = values[row];
    });
  const decoded = records as unknown as Snapshot[];
  return name === "vm" ? decoded.map(withDisplayName) : decoded;
}

/** Replace a blank VM name with the VM's UUID, in place, and return the VM. */
export function withDisplayName<T extends Snapshot>(vm: T): T {
  if (!vm.name_label?.trim()) vm.name_label = vm.uuid;
  return vm;
}
