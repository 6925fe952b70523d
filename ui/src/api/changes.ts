// Collects the changes of one form, which the pool then makes as a whole or not at all (pool.apply_changes).

import { showDialog } from "../dialog";
import { errorMessage } from "./errors";
import type { Ref } from "./records";
import { runTask } from "./tasks";
import { ApiError } from "./xenapi";

export class Changes {
  private readonly calls: string[] = [];
  private readonly expected: string[] = [];

  /** Add a call, and return the reference by which later calls can name its new object. */
  add(method: string, ...parameters: unknown[]): Ref {
    return `$${this.calls.push(JSON.stringify([method, ...parameters])) - 1}`;
  }

  /** Make the changes depend on a field or FIELD:KEY still having the value that the form has shown. */
  expect(kind: string, ref: Ref, path: string, shown: unknown): void {
    this.expected.push(JSON.stringify([kind, ref, path, shown ?? null]));
  }

  /** Set a field, unless the user has left the value that the form has shown. */
  set(kind: string, ref: Ref, field: string, shown: unknown, value: unknown): void {
    if (JSON.stringify(value) === JSON.stringify(shown)) return;
    this.expect(kind, ref, field, shown);
    this.add(`${kind}.set_${field}`, ref, value);
  }

  /** Like `set`, for the entry FIELD:KEY of a map. `shown` is undefined for an absent key, and "" removes the key. */
  setKey(kind: string, ref: Ref, path: string, shown: string | undefined, value: string): void {
    if (value === (shown ?? "")) return;
    const [field, ...key] = path.split(":");
    this.expect(kind, ref, path, shown);
    if (value) this.add(`${kind}.add_to_${field}`, ref, key.join(":"), value);
    else this.add(`${kind}.remove_from_${field}`, ref, key.join(":"));
  }

  /** The first two parameters of pool.apply_changes. */
  get parameters(): [string[], string[]] {
    return [this.calls, this.expected];
  }

  /** Send the changes, if any, and return the remark of the last one. With `force`, a VM may become unable to start. */
  async send(force = false): Promise<string> {
    return this.calls.length > 0 ? runTask("pool.apply_changes", ...this.parameters, force) : "";
  }

  /** Send the changes. If a VM could then not start, ask whether to make them anyway, and otherwise reject. */
  async apply(): Promise<string> {
    try {
      return await this.send();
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
      return this.send(true);
    }
  }
}

/** Return the changes that `describe` adds. */
export function changesOf(describe: (changes: Changes) => unknown): Changes {
  const changes = new Changes();
  describe(changes);
  return changes;
}
