// Asks the pool to do something, and reports what went wrong. The page need not wait: the pool's tasks say what is going on.

import { signal } from "@preact/signals";
import { explain } from "./errors";
import { present } from "./live";
import type { Ref, Task } from "./records";
import { call, Failure } from "./xenapi";

export interface Problem {
  id: number;
  /** What was tried. */
  title: string;
  text: string;
}

/** What went wrong and was not dismissed yet. */
export const problems = signal<Problem[]>([]);
const PROBLEMS_MAX = 5;
export const CANCELLED = "TASK_CANCELLED";
let problemCount = 0;

export function dismiss(id: number): void {
  problems.value = problems.value.filter((problem) => problem.id !== id);
}

export function report(title: string, error: unknown): void {
  if (error instanceof Failure && error.code === CANCELLED) return; // somebody has wanted that
  const problem = { id: ++problemCount, title, text: `${title}. ${explain(error)}` };
  problems.value = [...problems.value, problem].slice(-PROBLEMS_MAX);
}

/** Let something be done that takes several calls, and report if it fails; what was reported of the last try is over. */
export async function attempt(title: string, work: Promise<unknown>): Promise<void> {
  problems.value = problems.value.filter((problem) => problem.title !== title);
  await work.catch((error) => report(title, error));
}

/** Complete something new; if that fails, `undo` removes it, and the first error says what is wrong. */
export async function wholeOrGone(undo: () => Promise<unknown>, complete: () => Promise<unknown>): Promise<void> {
  try {
    await complete();
  } catch (error) {
    await undo().catch(() => undefined);
    throw error;
  }
}

let unfinished = 0;

/** Do what only the page brings to its end: whoever leaves it before is asked whether they mean that. */
export async function unbroken<Result>(work: Promise<Result>): Promise<Result> {
  unfinished += 1;
  return work.finally(() => (unfinished -= 1));
}

addEventListener("beforeunload", (event) => {
  if (unfinished > 0) event.preventDefault();
});

/** The message that has begun a task, whether or not its caller waits for the end. */
export const messageOf = (task: Task): string => task.name_label.replace("Async.", "");

/** Run a message as a task of the pool, and report if it fails. */
export async function run(title: string, message: string, ...parameters: unknown[]): Promise<void> {
  await attempt(title, runTask(message, ...parameters));
}

/** Make a call that may be made twice, and so needs no task, and report if it fails. */
export async function runNow(title: string, message: string, ...parameters: unknown[]): Promise<void> {
  await attempt(title, call(message, ...parameters));
}

/** Set a key of an object's other_config; "" removes it. If the pool refuses the value, the old one is restored. */
export async function configure(kind: string, ref: Ref, key: string, value: string): Promise<void> {
  const old = value ? (await call<Record<string, string>>(`${kind}.get_other_config`, ref))[key] : undefined;
  const add = (text: string) => call(`${kind}.add_to_other_config`, ref, key, text);
  await call(`${kind}.remove_from_other_config`, ref, key);
  if (!value) return;
  await add(value).catch(async (error) => {
    if (old !== undefined) await add(old);
    throw error;
  });
}

/**
 * Run a message as a task, and return its result, for example the reference of what it made. If the leader fails meanwhile, the
 * next one knows the task, and whether it is done: so whatever must not be done twice is one.
 */
export async function runTask(message: string, ...parameters: unknown[]): Promise<string> {
  return taskEnded(await call<Ref>(`Async.${message}`, ...parameters));
}

export const isUnderWay = ({ status }: Task): boolean => status === "pending" || status === "cancelling";

/** Wait for a task's end, and return its result. */
export function taskEnded(ref: Ref): Promise<string> {
  return new Promise((resolve, reject) => {
    let wasSeen = false;
    const stop = present.task.subscribe((tasks) => {
      const task = tasks.get(ref);
      wasSeen ||= task !== undefined;
      const isOver = task ? !isUnderWay(task) : wasSeen;
      if (!isOver) return;
      if (task?.status === "failure") reject(new Failure(task.error_info[0] ?? "", task.error_info.slice(1)));
      else if (task?.status === "cancelled") reject(new Failure(CANCELLED, []));
      else resolve(task?.result.replace(/<\/?value>/g, "") ?? "");
      queueMicrotask(() => stop());
    });
  });
}
