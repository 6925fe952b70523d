// The Tasks view: running and recent tasks, and the job queue of the leader's machine.

import { useEffect, useMemo } from "preact/hooks";
import { errorMessageForCode, readable } from "../api/errors";
import { pastRecords, records, watchDetails } from "../api/live";
import type { Task } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { callAndReport, isInProgress, reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { EmptyState } from "../card";
import { useAuditLog } from "../history/audit-log";
import { detailOf, type LogEvent } from "../history/log";
import { shownTime } from "../history/moment";
import { actorName, capitalize } from "../history/sentences";
import { Badge, Meter, type Tone } from "../severity";
import { forEachRow, Table, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { TextWithCode } from "../text-with-code";
import { formatInstant } from "../time";
import { useQuery } from "../use-query";
import { describeTask } from "./running-tasks";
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

const STATUSES: Record<Task["status"], [label: string, tone?: Tone]> = {
  pending: ["running", "info"],
  success: ["succeeded", "good"],
  failure: ["failed", "critical"],
  cancelling: ["cancelling", "info"],
  cancelled: ["cancelled"],
};

const messageOf = ({ error_info: [code, ...parameters], name_description }: Task) =>
  code ? errorMessageForCode(code, parameters) : readable(name_description);
const durationOf = (task: Task) =>
  isInProgress(task)
    ? 0
    : Math.max(1, parseTime(task.finished).getTime() - parseTime(task.created).getTime());
const canCancel = (task: Task) => task.allowed_operations.includes("cancel");

/** A task, with its description and user from the audit log. The task's own record names neither its object nor its user. */
type TaskRow = Task & { title: string; user: string; isStep: boolean };

/** Return the description of a task from its latest request: an accepted operation, or else the creation of the task. */
function titleOf(task: Task, request?: LogEvent): string {
  const phrase = /^asked to (.*)/.exec(request?.message ?? "")?.[1];
  if (phrase) return capitalize(phrase);
  const title = describeTask(task);
  return request?.object_name &&
    request.object_ref !== task.ref &&
    !title.includes(request.object_name)
    ? `${title} ${request.object_name}`
    : title;
}

const TASK_COLUMNS: Column<TaskRow>[] = [
  {
    label: "Task",
    value: (task) => task.title,
    cell: (task) => (
      <div class={task.isStep ? "task-step" : undefined}>
        {task.title}
        <div class="detail">
          <TextWithCode text={messageOf(task)} />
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
    value: (task) => parseTime(task.created).getTime(),
    cell: (task) => formatInstant(parseTime(task.created)),
  },
  {
    label: "Duration",
    kind: "numeric",
    needs: "medium",
    value: durationOf,
    cell: (task) =>
      isInProgress(task)
        ? ""
        : durationOf(task) < 1_000
          ? "< 1 s"
          : formatDuration(durationOf(task)),
  },
];

/** Return the tasks, the running ones first. Beyond the limit of `useAuditLog`, a task is described by its method alone. */
function useTasks(): TaskRow[] {
  const tasks = [...records.task.value.values()]
    .reverse()
    .sort((a, b) => Number(isInProgress(b)) - Number(isInProgress(a)));
  const since = tasks.reduce(
    (min, task) => Math.min(min, parseTime(task.created).getTime()),
    Infinity,
  );
  const until = shownTime.value && new Date(shownTime.value.getTime() + 1_000).toISOString();
  const { events = [] } = useAuditLog(
    { outcome: "requested", bookkeeping: "true", ...(until && { until }) },
    { isEnough: ([first]) => !first || Date.parse(first.time) < since },
  );
  const requests = useMemo(
    () =>
      new Map(
        events
          .toReversed()
          .filter(({ type }) => type !== "CancelRequested")
          .map((event) => [detailOf<{ task: string }>(event).task, event]),
      ),
    [events.length],
  );
  return withStepsBeneath(tasks).map((task) => {
    const request = requests.get(task.ref);
    const user = request ? actorName(request) : "";
    return { ...task, title: titleOf(task, request), user, isStep: rootOf(task) !== task };
  });
}

/** Return the task that a user has started, of which `task` may be a step. */
function rootOf(task: Task, depth = 0): Task {
  const parent = records.task.value.get(task.subtask_of);
  return parent && depth < STEP_DEPTH_MAX ? rootOf(parent, depth + 1) : task;
}

/** Move each task's steps directly beneath it, oldest first. */
function withStepsBeneath(tasks: Task[]): Task[] {
  const families = Map.groupBy(tasks.toReversed(), (task) => rootOf(task));
  return tasks.flatMap((task) =>
    families.has(task) ? [task, ...families.get(task)!.filter((step) => step !== task)] : [],
  );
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
        `${task.title} ${task.user} ${STATUSES[task.status][0]} ${messageOf(task)}`
      }
      actions={(task) =>
        canCancel(task) &&
        !pastRecords.value && (
          <button
            type="button"
            aria-label={`Cancel ${task.title}`}
            onClick={() => void callAndReport(`Cancel ${task.title}`, "task.cancel", task.ref)}
          >
            Cancel
          </button>
        )
      }
      bulkActions={
        tasks.some(canCancel)
          ? [
              {
                label: "Cancel tasks",
                method: "task.cancel",
                appliesTo: canCancel,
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
