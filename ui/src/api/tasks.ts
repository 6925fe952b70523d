// Runs API calls as tasks and reports their errors. Callers need not wait, because running tasks are displayed.

import type { Callable, ObjectCall, ParametersOf, TaskMethod } from "./methods";
import { signal } from "@preact/signals";
import { showFieldError, submittedForm } from "../field-errors";
import { errorMessage } from "./lazy-errors";
import { currentRecords } from "./live";
import type { Ref, Task } from "./records";
import { call, ApiError } from "./xenapi";

export interface ErrorNotice {
  id: number;
  /** The action that was attempted. */
  title: string;
  text: string;
  isError: boolean;
  /** The `data-place` attribute of the dialog, row, card or panel that shows the notice. Without one, it is a toast. */
  place?: string;
}

/** The errors that have not been dismissed yet. */
export const errorNotices = signal<ErrorNotice[]>([]);
export const NOTICES_MAX = 5;
export const CANCELLED = "TASK_CANCELLED";
let noticeCount = 0;

export function dismiss(id: number): void {
  errorNotices.value = errorNotices.value.filter((notice) => notice.id !== id);
}

/** The place of the user's latest input, to which an action that starts now belongs. */
let inputPlace: string | undefined;

function recordPlace(event: Event): void {
  const element = event.target as Element;
  if (element.closest?.("dialog.confirmation")) return; // a confirmation continues the action that opened it
  inputPlace = element.closest?.<HTMLElement>("[data-place]")?.dataset.place;
}
for (const type of ["click", "change", "submit", "keydown", "drop"])
  addEventListener(type, recordPlace, true);

/** Return whether a place is in the visible part of the window. */
function isInView(place: string): boolean {
  const element = document.querySelector(`[data-place="${CSS.escape(place)}"]`);
  if (!element || getComputedStyle(element).visibility === "hidden") return false;
  const { top, bottom } = element.getBoundingClientRect();
  return top >= 0 && top < innerHeight && bottom > 0;
}

export function dismissAt(place: string): void {
  errorNotices.value = errorNotices.value.filter((notice) => notice.place !== place);
}

/**
 * Show an error banner for the failed action `title`: at `place` if the user can see it, and otherwise as a toast.
 * Cancellations are not shown. An error other than ApiError or UnreachableError is rethrown.
 */
export function reportError(title: string, error: unknown, place?: string): void {
  if (error instanceof ApiError && error.code === CANCELLED) return; // a cancellation is intentional, not an error
  addNotice(title, errorMessage(error), {
    isError: true,
    place: place && isInView(place) ? place : undefined,
  });
}

/** Show a toast with a remark about the action `title`. */
export const showNotice = (title: string, message: string): void =>
  addNotice(title, message, { isError: false });

/** Add a notice. Only the latest NOTICES_MAX notices are kept. */
function addNotice(
  title: string,
  message: string,
  options: Pick<ErrorNotice, "isError" | "place">,
): void {
  const notice = {
    id: ++noticeCount,
    title,
    text: `${title}${options.isError ? " failed" : ""}: ${message}`,
    ...options,
  };
  errorNotices.value = [...errorNotices.value, notice].slice(-NOTICES_MAX);
}

/**
 * Wait for an action, and show its error instead of rejecting: beside the field that caused it, or else in a banner
 * where the action started. Banners from earlier attempts with the same title, or at the same place, are dismissed.
 */
export async function reportFailure(title: string, action: Promise<unknown>): Promise<void> {
  const [place, form] = [inputPlace, submittedForm()];
  const isOwnForm = !!place && form?.closest<HTMLElement>("[data-place]")?.dataset.place === place;
  errorNotices.value = errorNotices.value.filter(
    (notice) => notice.title !== title && !(place && notice.place === place),
  );
  await action.catch(
    (error) => (isOwnForm && showFieldError(form, error)) || reportError(title, error, place),
  );
}

let pendingActions = 0;

/** Wait for an action that the browser drives. Until it finishes, closing the browser tab requires confirmation. */
export async function guardUnload<Result>(action: Promise<Result>): Promise<Result> {
  pendingActions += 1;
  return action.finally(() => (pendingActions -= 1));
}

addEventListener("beforeunload", (event) => {
  if (pendingActions > 0) event.preventDefault();
});

/** Return a task's name without the "Async." prefix. */
export const labelOf = (task: Task): string => task.name_label.replace("Async.", "");

/** Return the API method that started a task, or "" if a client has created and named the task. */
export const methodOf = (task: Task): string => (task.is_client_managed ? "" : labelOf(task));

/** Run an API method as a task and wait for it. If it fails, show an error banner that begins with `title`. */
export async function runAndReport<M extends TaskMethod>(
  title: string,
  method: M,
  ...parameters: ParametersOf<M>
): Promise<void> {
  await reportFailure(title, runTask(method, ...parameters));
}

/** Call an idempotent API method without a task. If it fails, show an error banner that begins with `title`. */
export async function callAndReport<M extends Callable>(
  title: string,
  method: M,
  ...parameters: ParametersOf<M>
): Promise<void> {
  await reportFailure(title, call(method, ...parameters));
}

/**
 * Run an API method as a task and return its result, for example the reference of a new object.
 *
 * A task survives a leader change, and the new leader knows whether it has finished. Any call that
 * must not be executed twice must therefore be a task. Rejects with an ApiError if the task fails
 * or is cancelled.
 */
export async function runTask<M extends TaskMethod>(
  method: M,
  ...parameters: ParametersOf<M>
): Promise<string> {
  return waitForTask(await startTask(method, ...parameters));
}

/** Like `runTask`, for a call from a table of actions. `more` are optional parameters that follow. */
export const runTaskOn = (ref: Ref, { method, parameters }: ObjectCall, ...more: string[]) =>
  (runTask as (...call: unknown[]) => Promise<string>)(method, ref, ...parameters, ...more);

/** Start an API method as a task, and return the task. */
export function startTask<M extends TaskMethod>(
  method: M,
  ...parameters: ParametersOf<M>
): Promise<Ref> {
  // The Async form has the same parameters, which the type checker cannot derive for every M at once.
  return (call as (...call: unknown[]) => Promise<Ref>)(`Async.${method}`, ...parameters);
}

export const isInProgress = ({ status }: Task): boolean =>
  status === "pending" || status === "cancelling";

/**
 * Wait for a task to finish and return its result, or "" if the task is destroyed first. Rejects with an ApiError if
 * the task fails or is cancelled.
 */
export function waitForTask(ref: Ref): Promise<string> {
  return new Promise((resolve, reject) => {
    let wasSeen = false;
    const unsubscribe = currentRecords.task.subscribe((tasks) => {
      const task = tasks.get(ref);
      wasSeen ||= task !== undefined;
      const isFinished = task ? !isInProgress(task) : wasSeen;
      if (!isFinished) return;
      if (task?.status === "failure")
        reject(new ApiError(task.error_info[0] ?? "", task.error_info.slice(1)));
      else if (task?.status === "cancelled") reject(new ApiError(CANCELLED, []));
      else resolve(task?.result.replace(/<\/?value>/g, "") ?? "");
      queueMicrotask(() => unsubscribe());
    });
  });
}
