// The XenAPI client (JSON-RPC). It maintains the session and switches to a new leader without reloading the web UI.

import { signal } from "@preact/signals";
import type { Callable, ParametersOf, ResultOf } from "./methods";

/** An error returned by the pool: a XenAPI error code and its parameters. */
export class ApiError extends Error {
  constructor(
    readonly code: string,
    readonly parameters: string[],
  ) {
    super([code, ...parameters].join(" "));
  }
}

/** The master did not respond. */
export class UnreachableError extends Error {}

export const NULL_REF = "OpaqueRef:NULL";
const SESSION_STORAGE_KEY = "vmpool.session";
const SERVER_STORAGE_KEY = "vmpool.server";
const MASTERS_STORAGE_KEY = "vmpool.masters";
const API_VERSION = "2.21";
const HTTP_TOO_LARGE = 413;
const REQUEST_TIMEOUT_MS = 60_000;
const HEALTH_TIMEOUT_MS = 2_000;
const ABORT_GRACE_PERIOD_MS = 3_000;
export const RETRY_DELAY_MS = 300;

export const sleep = (milliseconds: number) =>
  new Promise((resolve) => setTimeout(resolve, milliseconds));

/** The session reference, or "" while the user is logged out. */
export const session = signal(sessionStorage.getItem(SESSION_STORAGE_KEY) ?? "");

/**
 * The origin of the master that receives calls: initially the one that served the web UI, later the current leader. It
 * is kept across reloads, because only that master knows the session.
 */
export const server = signal(
  (session.peek() && sessionStorage.getItem(SERVER_STORAGE_KEY)) || location.origin,
);
server.subscribe((origin) => sessionStorage.setItem(SERVER_STORAGE_KEY, origin));

/** The origins of all masters, known after the first login. */
export const masters = signal<string[]>(
  JSON.parse(sessionStorage.getItem(MASTERS_STORAGE_KEY) ?? "[]"),
);
masters.subscribe((origins) =>
  sessionStorage.setItem(MASTERS_STORAGE_KEY, JSON.stringify(origins)),
);

/** The connection state: "" before the first response, then whether the displayed data is current. */
export const connection = signal<"" | "live" | "lost">("");

// Kept in memory only, to log in again automatically (for example after a leader change).
let credentials: [string, string] | null = null;
let renewal: Promise<void> | null = null;
let requestCount = 0;

/** Aborts requests to the previous master shortly after a leader change, because it may never respond. */
let pendingRequests = new AbortController();
server.subscribe(() => {
  const previous = pendingRequests;
  setTimeout(() => previous.abort(), ABORT_GRACE_PERIOD_MS);
  pendingRequests = new AbortController();
});

/**
 * Messages between browser tabs of the same origin: a request for a session (with the tab's expired session), an offer
 * of a session, or a logout.
 */
type TabMessage = { lacks: string } | { has: string; at: string } | "out";
const tabs = new BroadcastChannel(SESSION_STORAGE_KEY);
const broadcast = (message: TabMessage) => tabs.postMessage(message);
tabs.onmessage = ({ data }: MessageEvent<TabMessage>) => {
  const ownSession = session.peek();
  if (data === "out") void endSession();
  else if ("lacks" in data) ownSession !== data.lacks && shareSession();
  else if (!ownSession) {
    server.value = data.at;
    storeSession(data.has);
  }
};
const shareSession = () => session.peek() && broadcast({ has: session.peek(), at: server.peek() });
if (session.peek()) shareSession();
else broadcast({ lacks: "" });

/** `LoginRefusal` in shared/xenapi/totp.py. */
const LOGIN_REFUSALS = ["code_required", "enrolment_required", "other"] as const;

/** Return why a login was refused. Returns undefined for a wrong user name or password, and for any other error. */
export const loginRefusalOf = (error: unknown) =>
  LOGIN_REFUSALS.find((refusal) => error instanceof ApiError && error.parameters[2] === refusal);

/** The password was correct, but the session can do nothing until its user has enrolled a second factor. */
export class EnrolmentRequired extends ApiError {
  constructor(readonly ref: string) {
    super("RBAC_PERMISSION_DENIED", [
      "",
      "this pool requires a second factor",
      "enrolment_required",
    ]);
  }
}

/**
 * Log in, following a redirect to the leader. Calls that are waiting for a session then continue.
 * `code` is the one-time code, if any. Throws EnrolmentRequired if the user must first enrol a
 * second factor. Without a code, the password is kept in memory for automatic re-login. The session
 * is offered to the other browser tabs.
 */
export async function logIn(user: string, password: string, code = ""): Promise<void> {
  let ref: string;
  try {
    ref = await createSession(user, password + code);
  } catch (error) {
    if (!(error instanceof ApiError && error.code === "HOST_IS_SLAVE")) throw error;
    server.value = originOf(error.parameters[0] ?? "");
    ref = await createSession(user, password + code);
  }
  if (await post("session.get_must_enrol_totp", [ref, ref])) throw new EnrolmentRequired(ref);
  credentials = code ? null : [user, password]; // a code works only once
  adoptSession(ref);
}

/** Make `ref` the web UI's session, and offer it to the other browser tabs. */
export function adoptSession(ref: string): void {
  storeSession(ref);
  shareSession();
}

/** Disable automatic re-login. */
export function forgetPassword(): void {
  credentials = null;
}

/** Fetch the list of masters for each new session, because any of them may become the leader. */
session.subscribe((ref) => {
  if (!ref) return;
  void post("pool.get_masters", [ref]).then(
    (known) => (masters.value = Object.values(known).map((master) => originOf(master.address!))),
    () => undefined, // the session has expired; the next session repeats the request
  );
});

/** The permitted API methods in lower case, or null if all are permitted (as for pool-admin). */
export const permittedMethods = signal<ReadonlySet<string> | null>(null);
let permissionsLoad: Promise<unknown> | undefined;

session.subscribe((ref) => {
  if (!ref) return;
  permissionsLoad = post("session.get_rbac_permissions", [ref, ref]).then(
    (names) => (permittedMethods.value = names.length > 0 ? new Set(names) : null),
    () => undefined, // the session has expired; the next session repeats the request
  );
});

/** The API methods that the web UI calls on its own initiative, to show something. */
const QUERY =
  /^\w+\.(get_|ha_get_|ha_compute_|assert_|retrieve_|compute_|query_|create_historical)/;

/** Refuse a query that the role forbids, without sending it. The audit log would record it as the user's attempt. */
async function assertQueryPermitted(method: string): Promise<void> {
  if (!QUERY.test(method)) return;
  await currentSession();
  await permissionsLoad;
  if (permittedMethods.peek()?.has(method.toLowerCase()) === false)
    throw new ApiError("RBAC_PERMISSION_DENIED", [method]);
}

function createSession(user: string, password: string): Promise<string> {
  return post("session.login_with_password", [user, password, API_VERSION, "vmpool web page"]);
}

/** End the session on the master, and log out and forget the password in all browser tabs. */
export async function logOut(): Promise<void> {
  broadcast("out");
  await endSession();
}

async function endSession(): Promise<void> {
  const oldSession = session.peek();
  credentials = null;
  storeSession("");
  await post("session.logout", [oldSession]).catch(() => undefined); // it may have ended already
}

/**
 * Change the password of the current user, who stays logged in. The password for automatic
 * re-login, if one is stored, is updated too.
 */
export async function changePassword(old: string, next: string): Promise<void> {
  await call("session.change_password", old, next);
  if (credentials) credentials = [credentials[0], next];
}

/**
 * Call an API method, renewing the session if it has expired. If the leader fails, retry on the
 * next leader, unless the call could then be executed twice. While the connection is lost, the call
 * waits; it gives up after REQUEST_TIMEOUT_MS. Throws ApiError or UnreachableError.
 */
export async function call<M extends Callable>(
  method: M,
  ...parameters: ParametersOf<M>
): Promise<ResultOf<M>> {
  await assertQueryPermitted(method);
  const deadline: Deadline = Object.assign(timeoutWhileLoggedIn(), { key: newKey() });
  for (;;) {
    while (connection.peek() === "lost" && !deadline.aborted) await sleep(RETRY_DELAY_MS);
    try {
      return await callWithDeadline(deadline, method, ...parameters);
    } catch (error) {
      if (deadline.aborted || !canRetry(method, error)) throw error;
      await sleep(RETRY_DELAY_MS);
      await findLeader();
    }
  }
}

/** Return a signal that aborts after REQUEST_TIMEOUT_MS in one session. The time starts again after a login. */
function timeoutWhileLoggedIn(): AbortSignal {
  const controller = new AbortController();
  void (async () => {
    for (let ref = ""; !ref || ref !== session.peek(); await sleep(REQUEST_TIMEOUT_MS))
      ref = await currentSession();
    controller.abort();
  })();
  return controller.signal;
}

/** A call's deadline, with the idempotency key that makes the pool run a task only once despite retries. */
type Deadline = AbortSignal & { key?: string };
const newKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** The API methods that are safe to retry: tasks, reads and idempotent setters. Other methods should run as tasks. */
const RETRYABLE = new RegExp(
  "^Async|\\.(get|set|add_tags|remove_from|assert|retrieve|ha_compute|probe|" +
    "create_historical|enable$|disable$|pause_ha|cancel$)",
);

/**
 * Return whether a call can be retried after `error`. True if the master was not the leader
 * (HOST_IS_SLAVE), or if the outcome is unknown (no response or no leader) and the method is
 * RETRYABLE. Any other error is final.
 */
function canRetry(method: string, error: unknown): boolean {
  const code = error instanceof ApiError ? error.code : "";
  const isOutcomeUnknown = error instanceof UnreachableError || code === "HOST_STILL_BOOTING";
  return code === "HOST_IS_SLAVE" || (isOutcomeUnknown && RETRYABLE.test(method));
}

/**
 * Call an API method without retrying on another leader, as long polls do. Throws UnreachableError
 * at `deadline`. An expired session is renewed, which may wait for the user to log in, and the call
 * is repeated.
 */
export async function callWithDeadline<M extends Callable>(
  deadline: Deadline,
  method: M,
  ...parameters: ParametersOf<M>
): Promise<ResultOf<M>> {
  for (;;) {
    const sessionRef = await currentSession();
    try {
      return await post(method, [sessionRef, ...parameters], deadline);
    } catch (error) {
      if (!(error instanceof ApiError && error.code === "SESSION_INVALID")) throw error;
      renewal ??= renewSession(sessionRef).finally(() => (renewal = null));
      await renewal;
    }
  }
}

/**
 * Call an API method in the given session instead of the web UI's own. The call is not retried, and
 * the session is not renewed.
 */
export function callInSession<M extends Callable>(
  sessionRef: string,
  method: M,
  ...parameters: ParametersOf<M>
): Promise<ResultOf<M>> {
  return post(method, [sessionRef, ...parameters]);
}

/**
 * Call an API method on the pool's state at `moment`; "" means the present. A past state is read
 * through a temporary session from session.create_historical.
 */
export async function callAt<M extends Callable>(
  moment: string,
  method: M,
  ...parameters: ParametersOf<M>
): Promise<ResultOf<M>> {
  if (!moment) return call(method, ...parameters);
  const pastSession = await call("session.create_historical", moment);
  const result = await callInSession(pastSession, method, ...parameters);
  void callInSession(pastSession, "session.logout");
  return result;
}

/**
 * Replace an expired session by logging in with the remembered password. If that is not possible,
 * clear the session, which opens the login dialog, and request a session from the other browser
 * tabs. Does nothing if `oldSession` has already been replaced. If the login fails because no
 * leader can be reached, the error is rethrown and the session is kept.
 */
async function renewSession(oldSession: string): Promise<void> {
  if (session.peek() !== oldSession) return;
  if (credentials) {
    try {
      return await logIn(...credentials);
    } catch (error) {
      // If there is no leader or the master is unreachable, keep the credentials: a later renewal may succeed.
      const isTransient =
        error instanceof ApiError && ["HOST_STILL_BOOTING", "HOST_IS_SLAVE"].includes(error.code);
      if (!(error instanceof ApiError) || isTransient) throw error;
      credentials = null;
    }
  }
  if (connection.peek() === "lost") connection.value = "live"; // a leader has responded
  storeSession("");
  broadcast({ lacks: oldSession });
}

/**
 * Query all masters and switch to the leader. If it cannot be reached, return to the server of the web UI if that
 * responds, because it forwards requests to the leader. Otherwise keep the current master.
 */
export async function findLeader(): Promise<void> {
  let fallback = "";
  const probes = [...new Set([location.origin, ...masters.peek()])].map(async (origin) => {
    const reply = await fetch(`${origin}/health`, {
      signal: AbortSignal.timeout(HEALTH_TIMEOUT_MS),
    });
    if (origin === location.origin) fallback = origin;
    if (!reply.ok) throw new UnreachableError();
    return origin;
  });
  server.value = await Promise.any(probes).catch(() => fallback || server.peek());
}

/** Return the origin of the master at `address`. If the address has no port, the port of the web UI is used. */
export function originOf(address: string): string {
  const url = new URL(location.origin);
  const isBareIpv6 = address.split(":").length > 2 && !address.startsWith("[");
  url.host = isBareIpv6 ? `[${address}]` : address;
  return url.origin;
}

function storeSession(ref: string): void {
  sessionStorage.setItem(SESSION_STORAGE_KEY, ref);
  session.value = ref;
}

/** Return the session, waiting for a login if necessary. */
export async function currentSession(): Promise<string> {
  return session.peek() || nextSession();
}

function nextSession(): Promise<string> {
  return new Promise((resolve) => {
    const unsubscribe = session.subscribe((ref) => {
      if (ref) {
        resolve(ref);
        queueMicrotask(() => unsubscribe());
      }
    });
  });
}

/** Send one JSON-RPC request to the current master, without retries. Throws ApiError or UnreachableError. */
async function post<M extends Callable>(
  method: M,
  params: unknown[],
  deadline: Deadline = AbortSignal.timeout(REQUEST_TIMEOUT_MS),
): Promise<ResultOf<M>> {
  let reply: { result?: unknown; error?: { message: string; data?: string[] } };
  try {
    const response = await fetch(`${server.peek()}/jsonrpc`, {
      method: "POST",
      headers: {
        "Content-Type": "application/json",
        ...(deadline.key && { "Idempotency-Key": deadline.key }),
      },
      body: JSON.stringify({ jsonrpc: "2.0", id: ++requestCount, method, params }),
      signal: AbortSignal.any([deadline, pendingRequests.signal]),
    });
    if (response.status === HTTP_TOO_LARGE) reply = { error: { message: "REQUEST_TOO_LARGE" } };
    else if (response.ok) reply = await response.json();
    else throw new UnreachableError();
  } catch {
    throw new UnreachableError();
  }
  if (reply.error) throw new ApiError(reply.error.message, reply.error.data ?? []);
  return reply.result as ResultOf<M>;
}
