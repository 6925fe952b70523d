// Collects the changes of one form, which the pool then makes as a whole or not at all (pool.apply_changes).

import { showDialog } from "../dialog";
import { errorMessage } from "./errors";
import type { Method, ParametersOf } from "./methods";
import type { FieldOf, Kind, Records, Ref } from "./records";
import { runTask } from "./tasks";
import { ApiError } from "./xenapi";

/** A field, or FIELD:KEY for an entry of a map. */
export type Path<K extends Kind> = FieldOf<K> | `${FieldOf<K>}:${string}`;
/** The fields of a class that have a method with this verb. */
type WithVerb<
  K extends Kind,
  Verb extends string,
  M = Method,
> = M extends `${K}.${Verb}_${infer Field}` ? Field & FieldOf<K> : never;
export type Settable<K extends Kind> = WithVerb<K, "set">;
export type KeyPath<K extends Kind> = `${WithVerb<K, "add_to">}:${string}`;

export class Changes {
  private readonly calls: string[] = [];
  private readonly expected: string[] = [];

  /** Add a call, and return the reference by which later calls can name its new object. */
  add<M extends Method>(method: M, ...parameters: ParametersOf<M>): Ref {
    return this.push(method, ...parameters);
  }

  private push(...call: unknown[]): Ref {
    return `$${this.calls.push(JSON.stringify(call)) - 1}`;
  }

  /** Make the changes depend on a field or FIELD:KEY still having the value that the form has shown. */
  expect<K extends Kind>(kind: K, ref: Ref, path: Path<K>, shown: unknown): void {
    this.expected.push(JSON.stringify([kind, ref, path, shown ?? null]));
  }

  /** Set a field, unless the user has left the value that the form has shown. */
  set<K extends Kind, Field extends Settable<K> & FieldOf<K>>(
    kind: K,
    ref: Ref,
    field: Field,
    shown: Records[K][Field],
    value: Records[K][Field],
  ): void {
    if (JSON.stringify(value) === JSON.stringify(shown)) return;
    this.expect(kind, ref, field, shown);
    this.push(`${kind}.set_${field}`, ref, value);
  }

  /** Like `set`, for the entry FIELD:KEY of a map. `shown` is undefined for an absent key, and "" removes the key. */
  setKey<K extends Kind>(
    kind: K,
    ref: Ref,
    path: KeyPath<K>,
    shown: string | undefined,
    value: string,
  ): void {
    if (value === (shown ?? "")) return;
    const [field, ...key] = path.split(":");
    this.expect(kind, ref, path as Path<K>, shown);
    if (value) this.push(`${kind}.add_to_${field}`, ref, key.join(":"), value);
    else this.push(`${kind}.remove_from_${field}`, ref, key.join(":"));
  }

  /** The first two parameters of pool.apply_changes. */
  get parameters(): [string[], string[]] {
    return [this.calls, this.expected];
  }

  /** Send the changes, if any, and return the remark of the last one. With `force`, a VM may become unable to start. */
  async send(force = false): Promise<string> {
    return this.calls.length > 0 ? runTask("pool.apply_changes", ...this.parameters, force) : "";
  }

  /** Send the changes, and ask the user if a VM could then not start. */
  apply(): Promise<string> {
    return withForceIfInsisting((force) => this.send(force));
  }
}

/** Call `send`. If a VM could then not start, ask whether to call it again with `force`, and otherwise reject. */
export async function withForceIfInsisting(
  send: (force: boolean) => Promise<string>,
): Promise<string> {
  try {
    return await send(false);
  } catch (error) {
    const isInsisting =
      error instanceof ApiError &&
      error.code === "VM_WOULD_NOT_START" &&
      (await showDialog({
        title: "VM cannot start",
        detail: errorMessage(error),
        confirmLabel: "Change anyway",
        isDestructive: true,
      }));
    if (!isInsisting) throw error;
    return send(true);
  }
}

/** Return the changes that `describe` adds. */
export function changesOf(describe: (changes: Changes) => unknown): Changes {
  const changes = new Changes();
  describe(changes);
  return changes;
}
