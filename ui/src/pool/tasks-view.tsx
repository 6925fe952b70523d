// The Tasks view: running and recent tasks, and the job queue of the leader's machine.

import "../main"; // see lazy.tsx
import { errorMessageForCode } from "../api/errors";
import { pastRecords, records } from "../api/live";
import type { Task } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { callAndReport, isInProgress, reportFailure } from "../api/tasks";
import { call } from "../api/xenapi";
import { EmptyState } from "../card";
import { Badge, Meter, type Tone } from "../severity";
import { forEachRow, Table, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { TextWithCode } from "../text-with-code";
import { formatInstant } from "../time";
import { useQuery } from "../use-query";
import { describeTask } from "./running-tasks";
import { formatDuration, parseTime } from "./view";

const SECTIONS = { "": "Recent tasks", jobs: "Job queue" };
const POLL_INTERVAL_MS = 2_000;

export function TasksView() {
  return (
    <>
      <div class="toolbar"><SectionTabs sections={SECTIONS} /></div>
      {currentSection(SECTIONS) ? <JobQueue /> : <TaskTable />}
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

const messageOf = ({ error_info: [code, ...parameters], name_description }: Task) => (code ? errorMessageForCode(code, parameters) : name_description);
const durationOf = (task: Task) => (isInProgress(task) ? 0 : Math.max(1, parseTime(task.finished).getTime() - parseTime(task.created).getTime()));
const canCancel = (task: Task) => task.allowed_operations.includes("cancel");

const TASK_COLUMNS: Column<Task>[] = [
  { label: "Task", value: describeTask, cell: (task) => <>{describeTask(task)}<div class="detail"><TextWithCode text={messageOf(task)} /></div></> },
  {
    label: "Status",
    value: ({ status }) => STATUSES[status][0],
    cell: ({ status, progress }) => (status === "pending" && progress > 0 ? <Meter fraction={progress} tone="info" /> : <Badge tone={STATUSES[status][1]}>{STATUSES[status][0]}</Badge>),
  },
  { label: "Started", kind: "numeric", needs: "medium", value: (task) => parseTime(task.created).getTime(), cell: (task) => formatInstant(parseTime(task.created)) },
  { label: "Duration", kind: "numeric", needs: "medium", value: durationOf, cell: (task) => formatDuration(durationOf(task)) },
];

function TaskTable() {
  const tasks = [...records.task.value.values()].reverse().sort((a, b) => Number(isInProgress(b)) - Number(isInProgress(a)));
  return (
    <Table
      label="Tasks"
      rows={tasks}
      columns={TASK_COLUMNS}
      keyOf={(task) => task.ref}
      nameOf={describeTask}
      searchText={(task) => `${describeTask(task)} ${STATUSES[task.status][0]} ${messageOf(task)}`}
      actions={(task) => canCancel(task) && !pastRecords.value && (
        <button aria-label={`Cancel ${describeTask(task)}`} onClick={() => void callAndReport(`Cancel ${describeTask(task)}`, "task.cancel", task.ref)}>Cancel</button>
      )}
      bulkActions={tasks.some(canCancel) ? [{ label: "Cancel tasks", method: "task.cancel", appliesTo: canCancel, run: forEachRow((task) => call("task.cancel", task.ref)) }] : []}
      empty={<EmptyState icon="task" title="No recent tasks">Operations such as starting or migrating a VM appear here.</EmptyState>}
    />
  );
}

/** One entry of task.get_work. `note` is the job's progress, or the reason why it waits. */
type Job = Record<"id" | "name" | "kind" | "status" | "note", string>;

/** Return the task of a job if it can be cancelled. A job that has a task uses the task's UUID as its ID. */
const cancellableTaskOf = (job: Job) => [...records.task.value.values()].find((task) => task.uuid === job.id && canCancel(task));
const cancelJob = async (job: Job) => {
  const task = cancellableTaskOf(job);
  if (task) await call("task.cancel", task.ref);
};

const JOB_COLUMNS: Column<Job>[] = [
  { label: "Job", value: (job) => job.name },
  { label: "Status", value: (job) => job.status, cell: ({ status }) => <Badge tone={status === "running" ? "info" : undefined}>{status}</Badge> },
  { label: "Kind", needs: "medium", value: (job) => job.kind },
  { label: "Message", kind: "text", value: (job) => job.note, cell: (job) => <TextWithCode text={job.note} /> },
];

function JobQueue() {
  const jobs = useQuery(() => call<Job[]>("task.get_work"), [], POLL_INTERVAL_MS);
  if (pastRecords.value) return <p>The job queue is not available in the history.</p>;
  if (!isPermitted("task.get_work")) return <p>{permissionError("task.get_work")}</p>;
  const empty = <EmptyState icon="task" title="No jobs">Backups, replication to other pools, failovers, updates and machine removals appear here while they run or wait.</EmptyState>;
  if (!jobs) return null;
  return (
    <Table
      label="Jobs"
      rows={jobs}
      columns={JOB_COLUMNS}
      keyOf={(job) => job.id}
      nameOf={(job) => job.name}
      actions={(job) => cancellableTaskOf(job) && <button aria-label={`Cancel ${job.name}`} disabled={!isPermitted("task.cancel")} onClick={() => void reportFailure(`Cancel ${job.name}`, cancelJob(job))}>Cancel</button>}
      bulkActions={[{ label: "Cancel jobs", method: "task.cancel", appliesTo: (job) => !!cancellableTaskOf(job), run: forEachRow(cancelJob) }]}
      empty={empty}
    />
  );
}
