// The list of running tasks.

import { pastRecords, records } from "../api/live";
import type { Task } from "../api/records";
import { isInProgress, callAndReport } from "../api/tasks";
import { formatBytes, linkTo, formatCount, formatDuration } from "../model/view";
import { Icon } from "../icon";
import { Boundary } from "../boundary";
import { parentOf, titleOf, useTitles } from "./titles";

const ROWS_MAX = 20;
const TITLED_MAX = 200;

/** Return the unfinished tasks, each followed by its steps, and load the titles of the first ones. */
export function useRunningTasks(): Task[] {
  const running = [...records.task.value.values()].filter(isInProgress);
  useTitles(running.slice(0, TITLED_MAX));
  const rootOf = (task: Task) => (isStep(task) ? parentOf(task) : task.ref);
  return [...Map.groupBy(running, rootOf).values()].flatMap((family) =>
    family.toSorted((a, b) => Number(isStep(a)) - Number(isStep(b))),
  );
}

function isStep(task: Task): boolean {
  const parent = records.task.value.get(parentOf(task));
  return !!parent && isInProgress(parent);
}

export function RunningTasks() {
  const running = useRunningTasks();
  if (running.length === 0) return null;
  return (
    <section class="running-tasks" aria-label="Running tasks">
      <ul>
        {running.slice(0, ROWS_MAX).map((task) => (
          <Boundary key={task.ref} as="li">
            <TaskRow task={task} />
          </Boundary>
        ))}
      </ul>
      {running.length > ROWS_MAX && (
        <a href={linkTo({ view: "tasks" })}>{formatCount(running.length - ROWS_MAX)} more…</a>
      )}
    </section>
  );
}

/** Describe a running task's rate and remaining time, and a migration's remaining data and throttling. */
function describeTransfer(task: Task): string {
  const { remaining_bytes: bytes, throttle_percent: percent } = task;
  const parts = [
    bytes && `${formatBytes(bytes)} remaining`,
    percent && `guest throttled by ${percent} %`,
    task.bytes_per_second && `${formatBytes(task.bytes_per_second)}/s`,
    task.remaining_seconds && `about ${formatDuration(task.remaining_seconds * 1000)} left`,
  ];
  return isInProgress(task) ? parts.filter(Boolean).join(", ") : "";
}

export function TaskRow({ task }: { task: Task }) {
  const name = titleOf(task);
  return (
    <li class={isStep(task) ? "task task-step" : "task"}>
      <Icon name="spinner" />
      <span>
        {name} <span class="detail">{describeTransfer(task)}</span>
      </span>
      <progress aria-label={name} value={task.progress || undefined} />
      <button
        type="button"
        aria-label={`Cancel: ${name}`}
        disabled={!!pastRecords.value || !task.allowed_operations.includes("cancel")}
        onClick={() => void callAndReport(`Cancel: ${name}`, "task.cancel", task.ref)}
      >
        Cancel
      </button>
    </li>
  );
}
