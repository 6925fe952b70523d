// Uploads and downloads. The leader forwards the data to or from a host.

import { currentRecords } from "./live";
import type { Ref } from "./records";
import { CANCELLED, waitForTask } from "./tasks";
import {
  call,
  connection,
  currentSession,
  ApiError,
  findLeader,
  sleep,
  server,
  UnreachableError,
} from "./xenapi";

/** The maximum number of attempts. An upload restarts from the beginning if the leader fails. */
const ATTEMPTS_MAX = 5;
const RETRY_DELAY_MS = 2_000;
/** How long to wait for the next leader to finish the task of a failed leader. */
const TASK_END_TIMEOUT_MS = 20_000;

const INTERRUPTED_ERROR = [
  "IMPORT_ERROR",
  "the file cannot be read, or the connection was interrupted",
];

/**
 * Upload `body` to the HTTP handler `path` under a task named `title`. Returns the created object's
 * reference, or "" if the task's result contains none. If the upload fails after a leader change or
 * a lost connection, it restarts under a new task, for at most ATTEMPTS_MAX attempts. Other errors,
 * including a cancellation, are thrown immediately.
 */
export async function upload(
  title: string,
  path: string,
  query: Record<string, string>,
  body: Blob | string,
  headers: Record<string, string> = {},
): Promise<Ref> {
  for (let attempt = 1; ; attempt++) {
    const leader = server.peek();
    let isLost = false;
    const unsubscribe = connection.subscribe((state) => {
      isLost ||= state === "lost";
    });
    try {
      return await uploadOnce(title, path, query, body, headers);
    } catch (error) {
      const isRetryable = !(error instanceof ApiError && error.code === CANCELLED);
      const hasLeaderChanged =
        isLost || error instanceof UnreachableError || server.peek() !== leader;
      if (!isRetryable || !hasLeaderChanged || attempt === ATTEMPTS_MAX) throw error;
    } finally {
      unsubscribe();
    }
    await sleep(RETRY_DELAY_MS);
    await findLeader();
  }
}

async function uploadOnce(
  title: string,
  path: string,
  query: Record<string, string>,
  body: Blob | string,
  headers: Record<string, string>,
): Promise<Ref> {
  const task = await call("task.create", title, "");
  const taskResult = waitForTask(task);
  const parameters = new URLSearchParams({
    ...query,
    session_id: await currentSession(),
    task_id: task,
  });
  const leader = server.peek();
  const controller = new AbortController();
  // An isolated leader keeps the connection open without responding, so abort when the leader changes.
  const unsubscribe = server.subscribe((origin) => void (origin !== leader && controller.abort()));
  const request = fetch(`${leader}/${path}?${parameters}`, {
    method: "PUT",
    headers,
    body,
    signal: controller.signal,
  });
  const hasResponse = await request.then(
    () => true,
    () => false,
  );
  unsubscribe();
  // The task reports the result. If no leader started working on it, mark it as failed here.
  if (!hasResponse)
    await Promise.race([taskResult.catch(() => undefined), sleep(TASK_END_TIMEOUT_MS)]);
  const isOrphaned = !hasResponse && currentRecords.task.peek().get(task)?.status === "pending";
  if (isOrphaned)
    await call("task.set_error_info", task, INTERRUPTED_ERROR).then(() =>
      call("task.set_status", task, "failure"),
    );
  return /OpaqueRef:[\w-]+/.exec(await taskResult)?.[0] ?? "";
}

/** Return the URL of the leader's HTTP handler `path`, with the session. */
export async function handlerUrl(path: string, query: Record<string, string>): Promise<string> {
  const parameters = new URLSearchParams({ ...query, session_id: await currentSession() });
  return `${server.peek()}/${path}?${parameters}`;
}

/** Let the browser download from the HTTP handler `path`, so that the size is not limited by memory. */
export async function download(path: string, query: Record<string, string>): Promise<void> {
  const link = document.createElement("a");
  link.href = await handlerUrl(path, query);
  link.download = "";
  link.click();
}
