// Arranges a VM's snapshots as a tree, as `vmpool vm list --snapshots` does.

import type { Ref, Vm } from "../api/records";

/** Deeper branches are not indented further. */
const DEPTH_MAX = 8;

/** A snapshot or the VM itself. `startsBranch` marks the first line of one of several branches. */
export interface TreeLine {
  vm: Vm;
  depth: number;
  startsBranch: boolean;
}

/** Return the snapshots, given oldest first, and the VM at its position. Only a branch is indented. */
export function snapshotTree(vm: Vm, snapshots: Vm[]): TreeLine[] {
  const known = new Set<Ref>(snapshots.map(({ ref }) => ref));
  const children = Map.groupBy([...snapshots, vm], ({ parent }) =>
    known.has(parent) ? parent : "",
  );
  const below = (ref: Ref, depth: number): TreeLine[] => {
    const found = children.get(ref) ?? [];
    const startsBranch = found.length > 1;
    const next = Math.min(depth + Number(startsBranch), DEPTH_MAX);
    return found.map((each) => ({ vm: each, depth: next, startsBranch })).reverse();
  };
  const [lines, stack] = [[] as TreeLine[], below("", 0)];
  for (let line = stack.pop(); line; line = stack.pop()) {
    lines.push(line);
    stack.push(...below(line.vm.ref, line.depth));
  }
  return lines;
}
