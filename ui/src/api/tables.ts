// Reads whole tables of the pool: first what lists show of each object, then the rest, in parts that nobody feels.

import { batch, signal, type Signal } from "@preact/signals";
import { byName, compare, EMPTY_VM, FIRST_FIELDS, WANTED_FIELDS, type Classes, type Ref, type Vm } from "./records";
import { pause } from "./xenapi";

export type ClassName = keyof Classes;
export type Table<Name extends ClassName> = ReadonlyMap<Ref, Classes[Name]>;
export type Tables = { [Name in ClassName]: Signal<Table<Name>> };

export type Snapshot = { ref: Ref; uuid?: string; name_label?: string };

/** Makes a call, in whichever session. */
type Ask = <Answer>(method: string, ...parameters: unknown[]) => Promise<Answer>;

/** Of each class one list a field, all in the same order. */
interface Answer {
  token: string;
  tables: Partial<Record<ClassName, { ref: Ref[] } & Record<string, unknown[]>>>;
}

/** The rest is asked for in such parts: neither the browser nor the master is busy with one for long. */
const AT_A_TIME = 500;

export const emptyTables = (names: ClassName[]) => Object.fromEntries(names.map((name) => [name, signal(new Map())])) as unknown as Tables;

/**
 * Fill tables with what is shown first; return from where on event.from tells what has changed, and what gets the rest.
 * `awaited` says for which objects somebody waits: they come before all others.
 */
export async function read(into: Tables, names: ClassName[], ask: Ask, awaited: () => Ref[]): Promise<{ token: string; rest: () => Promise<void> }> {
  const fields = names.map((name) => [name, FIRST_FIELDS[name] ?? WANTED_FIELDS[name] ?? []]);
  const answer = ask<Answer>("event.get_tables", Object.fromEntries(fields));
  compare("", ""); // so that it is ready once the answer is here
  const { token, tables } = await answer;
  const known = new Map(names.map((name) => [name, tableOf(recordsOf(tables, name), name)]));
  const show = (shown: ClassName[]) =>
    batch(() => {
      for (const name of shown) (into[name] as Signal<unknown>).value = new Map(known.get(name)!);
    });
  if (tables.vm) await pause(0); // the browser draws in a task of its own, before which it answers whoever uses it
  show(names.filter((name) => name === "vm" || !FIRST_FIELDS[name]));

  async function rest(): Promise<void> {
    const left = new Map(names.filter((name) => FIRST_FIELDS[name]).flatMap((name) => [...known.get(name)!.keys()].map((ref) => [ref, name])));
    for (let isFirst = true; left.size > 0; isFirst = false) {
      const urgent = awaited().filter((ref) => left.has(ref));
      const part = urgent.length > 0 ? urgent : [...left.keys()].slice(0, AT_A_TIME);
      const classes = [...new Set(part.map((ref) => left.get(ref)!))];
      const wanted = Object.fromEntries(classes.map((name) => [name, WANTED_FIELDS[name] ?? []]));
      const answer = await ask<Answer>("event.get_tables", wanted, part);
      for (const name of classes) for (const record of recordsOf(answer.tables, name)) known.get(name)!.set(record.ref, record);
      for (const ref of part) left.delete(ref);
      // Those that lists begin with can be used while the others come.
      const [next] = left.values();
      show(classes.filter((name) => name !== next || isFirst || urgent.length > 0));
    }
  }
  return { token, rest };
}

/** VMs by name, as lists have them: sorting them again and again takes no time then. */
function tableOf(records: Snapshot[], name: ClassName): Map<Ref, Snapshot> {
  if (name === "vm") (records as Vm[]).sort(byName);
  return new Map(records.map((record) => [record.ref, record]));
}

function recordsOf(tables: Answer["tables"], name: ClassName): Snapshot[] {
  const { ref: refs, ...columns } = tables[name]!;
  const records = refs.map((ref): any => (name === "vm" ? { __proto__: EMPTY_VM, ref } : { ref }));
  // Field by field, which browsers do several times as fast.
  for (const [field, values] of Object.entries(columns)) records.forEach((record, row) => (record[field] = values[row]));
  return name === "vm" ? records.map(named) : records;
}

/** The VM; one whose name nobody could see is called by its uuid. */
export function named<Of extends Snapshot>(vm: Of): Of {
  if (!vm.name_label?.trim()) vm.name_label = vm.uuid;
  return vm;
}
