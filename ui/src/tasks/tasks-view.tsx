// The Tasks view: running and recent tasks, and the job queue of the leader's machine.

import { useEffect } from "preact/hooks";
import { errorMessageForCode, readable } from "../api/errors";
import { pastRecords, records, watchDetails } from "../api/live";
import type { Task } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { callAndReport, isInProgress, reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { EmptyState } from "../card";
import { shownTime } from "../history/moment";
import { Badge, Meter, type Tone } from "../severity";
import { forEachRow, Table, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { TextWithCode } from "../text-with-code";
import { formatInstant } from "../time";
import { useQuery } from "../use-query";
import { parentOf, titleOf, titles, useTitles, type Title } from "./titles";
import { formatDuration, parseTime } from "../model/view";

const SECTIONS = { "": "Recent tasks", jobs: "Job queue" };
const POLL_INTERVAL_MS = 2_000;
const STEP_DEPTH_MAX = 4;

export function TasksView() {
  useEffect(watchDetails, []); // errors name SRs, disks and networks
  return (
    <>
      <div class="toolbar">
        <SectionTabs sections={SECTIONS} />
      </div>
      {currentSection(SECTIONS) ? <JobQueue /> : <TaskTable key={shownTime.value?.getTime()} />}
    </>
  );
}

const STATUSES: Record<TaskRow["status"], [label: string, tone?: Tone]> = {
  "": ["no result"],
  pending: ["running", "info"],
  success: ["succeeded", "good"],
  failure: ["failed", "critical"],
  cancelling: ["cancelling", "info"],
  cancelled: ["cancelled"],
};

const canCancel = (task: Task) => task.allowed_operations.includes("cancel");

/** A task, or a request whose steps have outlived its task. `durationMs` is 0 if it is unknown. */
type TaskRow = {
  ref: string;
  title: string;
  message: string;
  user: string;
  status: Task["status"] | "";
  progress: number;
  started: Date;
  durationMs: number;
  isCancellable: boolean;
  isStep: boolean;
};

function rowOfTask(task: Task, isStep: boolean): TaskRow {
  const [code, ...parameters] = task.error_info;
  const started = parseTime(task.created);
  return {
    ref: task.ref,
    title: titleOf(task),
    message: code ? errorMessageForCode(code, parameters) : readable(task.name_description),
    user: titles.value.get(task.ref)?.requester ?? "",
    status: task.status,
    progress: task.progress,
    started,
    durationMs: isInProgress(task)
      ? 0
      : Math.max(1, parseTime(task.finished).getTime() - started.getTime()),
    isCancellable: canCancel(task),
    isStep,
  };
}

const rowOfRequest = ({ task, title, error, requester, status, time }: Title): TaskRow => ({
  ref: task,
  title,
  message: error,
  user: requester,
  status: status ?? "",
  progress: 0,
  started: new Date(time!),
  durationMs: 0,
  isCancellable: false,
  isStep: false,
});

const TASK_COLUMNS: Column<TaskRow>[] = [
  {
    label: "Task",
    value: (task) => task.title,
    cell: (task) => (
      <div class={task.isStep ? "task-step" : undefined}>
        {task.title}
        <div class="detail">
          <TextWithCode text={task.message} />
        </div>
      </div>
    ),
  },
  {
    label: "Status",
    value: ({ status }) => STATUSES[status][0],
    cell: ({ status, progress }) =>
      status === "pending" && progress > 0 ? (
        <Meter fraction={progress} tone="info" />
      ) : (
        <Badge tone={STATUSES[status][1]}>{STATUSES[status][0]}</Badge>
      ),
  },
  { label: "User", needs: "wide", value: (task) => task.user },
  {
    label: "Started",
    kind: "numeric",
    needs: "medium",
    isEssential: true,
    value: (task) => task.started.getTime(),
    cell: (task) => formatInstant(task.started),
  },
  {
    label: "Duration",
    kind: "numeric",
    needs: "medium",
    value: (task) => task.durationMs,
    cell: ({ durationMs }) =>
      durationMs === 0 ? "" : durationMs < 1_000 ? "< 1 s" : formatDuration(durationMs),
  },
];

/** Return the requests, the running ones first, each followed by its steps, oldest first. */
function useTasks(): TaskRow[] {
  const tasks = [...records.task.value.values()]
    .reverse()
    .sort((a, b) => Number(isInProgress(b)) - Number(isInProgress(a)));
  useTitles(tasks);
  return [...Map.groupBy(tasks, (task) => rootOf(task))].flatMap(([ref, family]) => {
    const root = records.task.value.get(ref);
    const steps = family.filter((task) => task !== root).reverse();
    return [
      root ? rowOfTask(root, false) : rowOfRequest(titles.value.get(ref)!),
      ...steps.map((task) => rowOfTask(task, true)),
    ];
  });
}

/** Return the key of what a user has asked for, of which `task` may be a step. */
function rootOf(task: Task, depth = 0): string {
  const ref = parentOf(task);
  const parent = records.task.value.get(ref);
  if (parent) return depth < STEP_DEPTH_MAX ? rootOf(parent, depth + 1) : ref;
  return titles.value.get(ref)?.time ? ref : task.ref;
}

function TaskTable() {
  const tasks = useTasks();
  return (
    <Table
      label="Tasks"
      rows={tasks}
      columns={TASK_COLUMNS}
      keyOf={(task) => task.ref}
      nameOf={(task) => task.title}
      searchText={(task) =>
        `${task.title} ${task.user} ${STATUSES[task.status][0]} ${task.message}`
      }
      actions={(task) =>
        task.isCancellable &&
        !pastRecords.value && (
          <button
            type="button"
            aria-label={`Cancel: ${task.title}`}
            onClick={() => void callAndReport(`Cancel: ${task.title}`, "task.cancel", task.ref)}
          >
            Cancel
          </button>
        )
      }
      bulkActions={
        tasks.some((task) => task.isCancellable)
          ? [
              {
                label: "Cancel tasks",
                method: "task.cancel",
                appliesTo: (task) => task.isCancellable,
                run: forEachRow((task) => call("task.cancel", task.ref)),
              },
            ]
          : []
      }
      empty={
        <EmptyState icon="task" title="No recent tasks">
          Operations such as starting or migrating a VM appear here.
        </EmptyState>
      }
    />
  );
}

/** One entry of task.get_jobs. `note` is the job's progress, or the reason why it waits. */
type Job = Record<"id" | "name" | "kind" | "status" | "note", string>;

/** Return the task of a job if it can be cancelled. A job that has a task uses the task's UUID as its ID. */
const cancellableTaskOf = (job: Job) =>
  [...records.task.value.values()].find((task) => task.uuid === job.id && canCancel(task));
const cancelJob = async (job: Job) => {
  const task = cancellableTaskOf(job);
  if (task) await call("task.cancel", task.ref);
};

const JOB_COLUMNS: Column<Job>[] = [
  { label: "Job", value: (job) => job.name },
  {
    label: "Status",
    value: (job) => job.status,
    cell: ({ status }) => <Badge tone={status === "running" ? "info" : undefined}>{status}</Badge>,
  },
  { label: "Kind", needs: "medium", value: (job) => job.kind },
  {
    label: "Message",
    kind: "text",
    value: (job) => job.note,
    cell: (job) => <TextWithCode text={job.note} />,
  },
];

function JobQueue() {
  const jobs = useQuery(() => call("task.get_jobs") as Promise<Job[]>, [], POLL_INTERVAL_MS);
  if (pastRecords.value) return <p>The job queue is not available in the history.</p>;
  if (!isPermitted("task.get_jobs")) return <p>{permissionError("task.get_jobs")}</p>;
  const empty = (
    <EmptyState icon="task" title="No jobs">
      Backups, replication to other pools, failovers, updates, validations and machine removals
      appear here while they run or wait.
    </EmptyState>
  );
  if (!jobs) return null;
  return (
    <Table
      label="Jobs"
      rows={jobs}
      columns={JOB_COLUMNS}
      keyOf={(job) => job.id}
      nameOf={(job) => job.name}
      actions={(job) =>
        cancellableTaskOf(job) && (
          <button
            type="button"
            aria-label={`Cancel ${job.name}`}
            disabled={!isPermitted("task.cancel")}
            onClick={() => void reportFailure(`Cancel ${job.name}`, cancelJob(job))}
          >
            Cancel
          </button>
        )
      }
      bulkActions={[
        {
          label: "Cancel jobs",
          method: "task.cancel",
          appliesTo: (job) => !!cancellableTaskOf(job),
          run: forEachRow(cancelJob),
        },
      ]}
      empty={empty}
    />
  );
}
