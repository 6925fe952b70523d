// The tag tree next to the VM table. The tag "customer/web" is a child of "customer".

import { computed } from "@preact/signals";
import type { Vm } from "../api/records";
import { levelsOf, matchesTag } from "../model/tags";
import { formatCount, compareNames, guests, linkTo, route } from "../model/view";
import { clip } from "../untrusted";

interface Branch {
  path: string;
  name: string;
  count: number;
  /** The VM that was counted last. It prevents counting a VM twice if it has several tags under this node. */
  last?: Vm;
  branches: Map<string, Branch>;
}

/** Deeper levels of a tag are not listed. Its VMs are found under its ancestor at this depth. */
const DEPTH_MAX = 8;
/** The displayed length of a tag. */
export const TAG_LENGTH_MAX = 100;
/** The number of children that are listed for one node. The search finds the other tags. */
const CHILDREN_MAX = 200;

const tree = computed(() => {
  const root: Branch = { path: "", name: "", count: 0, branches: new Map() };
  for (const vm of guests.value) for (const tag of vm.tags) add(root, tag, vm);
  return root;
});

function add(root: Branch, tag: string, vm: Vm): void {
  let branch = root;
  for (const name of levelsOf(tag).slice(0, DEPTH_MAX)) {
    let next = branch.branches.get(name);
    if (!next) {
      next = {
        path: branch.path ? `${branch.path}/${name}` : name,
        name,
        count: 0,
        branches: new Map(),
      };
      branch.branches.set(name, next);
    }
    if (next.last !== vm) next.count += 1;
    next.last = vm;
    branch = next;
  }
}

/** Return the VMs that have the selected tag or one of its descendants, or all VMs if no tag is selected. */
export function filterByTag(vms: Vm[]): Vm[] {
  const { tag } = route.value;
  return tag ? vms.filter((vm) => matchesTag(vm.tags, tag)) : vms;
}

/** With more tags than this, only the path to the selected tag and its children are expanded. */
const ALL_SHOWN_MAX = 40;

const count = ({ branches }: Branch): number =>
  [...branches.values()].reduce((sum, branch) => sum + 1 + count(branch), 0);

export function Tags() {
  if (tree.value.branches.size === 0) return null;
  const selected = route.value.tag ?? "";
  return (
    <details class="sidebar" open={matchMedia("(min-width: 70rem)").matches}>
      <summary>Tags{selected && `: ${clip(selected, TAG_LENGTH_MAX)}`}</summary>
      <nav aria-label="Tags">
        <a href={linkTo({ tag: "" })} aria-current={selected ? undefined : "true"}>
          All VMs <span>{formatCount(guests.value.length)}</span>
        </a>
        <Branches
          of={tree.value}
          selected={selected}
          isExpanded={count(tree.value) <= ALL_SHOWN_MAX}
        />
      </nav>
    </details>
  );
}

function Branches({
  of,
  selected,
  isExpanded,
}: {
  of: Branch;
  selected: string;
  isExpanded: boolean;
}) {
  if (of.branches.size === 0) return null;
  return (
    <ul>
      {[...of.branches.values()]
        .sort((a, b) => compareNames(a.name, b.name))
        .slice(0, CHILDREN_MAX)
        .map((branch) => (
          <li key={branch.path}>
            <a
              href={linkTo({ tag: branch.path })}
              aria-current={branch.path === selected ? "true" : undefined}
            >
              {clip(branch.name, TAG_LENGTH_MAX)} <span>{formatCount(branch.count)}</span>
            </a>
            {(isExpanded || `${selected}/`.startsWith(`${branch.path}/`)) && (
              <Branches of={branch} selected={selected} isExpanded={isExpanded} />
            )}
          </li>
        ))}
      {of.branches.size > CHILDREN_MAX && (
        <li class="detail">and {formatCount(of.branches.size - CHILDREN_MAX)} more</li>
      )}
    </ul>
  );
}
