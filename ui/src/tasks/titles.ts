// The pool's titles of tasks, and the requests of which they are steps (event.get_task_titles).

import { signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import type { Task } from "../api/records";
import { labelOf } from "../api/tasks";
import { call } from "../api/xenapi";

/** `time` and `status` are set for a parent, whose task may no longer exist. */
export type Title = Record<"task" | "parent" | "title" | "requester" | "error", string> & {
  time?: string;
  status?: Task["status"] | "";
};

const TASKS_PER_CALL = 200;
const TITLES_MAX = 30_000;

/** By task. The value is null if the pool has no title for the task. */
export const titles = signal(new Map<string, Title | null>());
/** The state in which each task was when its title was requested. A title changes when its task starts or ends. */
const requested = new Map<string, string>();
const stateOf = (task: Task) => `${task.status} ${task.resident_on}`;

async function load(tasks: Task[]): Promise<void> {
  if (requested.size > TITLES_MAX) {
    requested.clear();
    titles.value = new Map();
  }
  const refs = tasks.filter((task) => requested.get(task.ref) !== stateOf(task)).map((x) => x.ref);
  for (const task of tasks) requested.set(task.ref, stateOf(task));
  while (refs.length > 0) {
    const batch = refs.splice(0, TASKS_PER_CALL);
    const rows = (await call("event.get_task_titles", batch).catch(() => [])) as Title[];
    const next = new Map(titles.peek());
    for (const row of rows) next.set(row.task, { ...next.get(row.task), ...row });
    for (const ref of batch.filter((each) => !next.get(each))) {
      next.set(ref, null);
      requested.delete(ref); // asked for again with the next change of the list
    }
    titles.value = next;
  }
}

/** Load the titles of these tasks. */
export function useTitles(tasks: Task[]): void {
  const key = tasks.map((task) => task.ref + stateOf(task)).join();
  useEffect(() => void load(tasks), [key]);
}

/** Return a task's title. Its name stands in if the pool has none. */
export function titleOf(task: Task): string {
  const found = titles.value.get(task.ref);
  return found === undefined ? "…" : (found?.title ?? labelOf(task));
}

export const parentOf = (task: Task): string =>
  titles.value.get(task.ref)?.parent || task.subtask_of;
