// Calls XenAPI over JSON-RPC. Keeps the session, and follows the pool to the master that leads: the page stays as it is.

import { signal } from "@preact/signals";

/** A failure that the pool answered: a XenAPI code and its parameters. */
export class Failure extends Error {
  constructor(
    readonly code: string,
    readonly parameters: string[],
  ) {
    super([code, ...parameters].join(" "));
  }
}

/** The server did not answer. */
export class Unreachable extends Error {}

export const NULL_REF = "OpaqueRef:NULL";
const STORED_SESSION = "vmpool.session";
const STORED_SERVER = "vmpool.server";
const STORED_MASTERS = "vmpool.masters";
const API_VERSION = "2.21";
const ANSWER_MS_MAX = 60_000;
const HEALTH_MS_MAX = 2_000;
const LATE_MS = 3_000;
export const RETRY_MS = 300;

export const pause = (milliseconds: number) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/** The session's reference; "" while somebody must sign in. */
export const session = signal(sessionStorage.getItem(STORED_SESSION) ?? "");

/** Where the master is that is asked: the page's own, until another one leads. Only that one knows the session, also after a reload. */
export const server = signal((session.peek() && sessionStorage.getItem(STORED_SERVER)) || location.origin);
server.subscribe((origin) => sessionStorage.setItem(STORED_SERVER, origin));

/** Where all masters are, as soon as somebody has signed in. */
export const masters = signal<string[]>(JSON.parse(sessionStorage.getItem(STORED_MASTERS) ?? "[]"));
masters.subscribe((origins) => sessionStorage.setItem(STORED_MASTERS, JSON.stringify(origins)));

/** "" before the first answer, then whether what is shown is current. */
export const connection = signal<"" | "live" | "lost">("");

// Only in memory: with them the page signs in again by itself, for example after a change of leader.
let credentials: [string, string] | null = null;
let renewal: Promise<void> | null = null;
let requests = 0;

/** Ends what another master was asked before this one led, a little later: it may never answer. */
let asked = new AbortController();
server.subscribe(() => {
  const before = asked;
  setTimeout(() => before.abort(), LATE_MS);
  asked = new AbortController();
});

/** What the browser's tabs at this master tell each other: one lacks a session, and which one it had; or one has a session; or somebody has signed out. */
type Said = { lacks: string } | { has: string; at: string } | "out";
const tabs = new BroadcastChannel(STORED_SESSION);
const tell = (said: Said) => tabs.postMessage(said);
tabs.onmessage = ({ data }: MessageEvent<Said>) => {
  const own = session.peek();
  if (data === "out") void end();
  else if ("lacks" in data) own !== data.lacks && share();
  else if (!own) {
    server.value = data.at;
    keep(data.has);
  }
};
const share = () => session.peek() && tell({ has: session.peek(), at: server.peek() });
if (session.peek()) share();
else tell({ lacks: "" });

/** How the reasons in shared/xenapi/totp.py begin. */
export const CODE_REQUIRED = "a one-time code is required";
export const ENROLMENT_REQUIRED = "this pool requires a second factor";

export const hasReason = (error: unknown, reason: string): boolean => error instanceof Failure && !!error.parameters[1]?.startsWith(reason);

/** The password was correct, but the session can do nothing until its user has enrolled a second factor. */
export class MustEnrol extends Failure {
  constructor(readonly ref: string) {
    super("RBAC_PERMISSION_DENIED", ["", ENROLMENT_REQUIRED]);
  }
}

/** Sign in; from then on, waiting calls go on. */
export async function signIn(user: string, password: string, code = ""): Promise<void> {
  let ref: string;
  try {
    ref = await logIn(user, password + code);
  } catch (error) {
    if (!(error instanceof Failure && error.code === "HOST_IS_SLAVE")) throw error;
    server.value = originOf(error.parameters[0] ?? "");
    ref = await logIn(user, password + code);
  }
  // A master of an earlier version does not have this message.
  if (await post("session.get_must_enrol_totp", [ref, ref]).catch(() => false)) throw new MustEnrol(ref);
  credentials = code ? null : [user, password]; // a code works only once
  adoptSession(ref);
}

export function adoptSession(ref: string): void {
  keep(ref);
  share();
}

/** Stop signing in again automatically. */
export function forgetPassword(): void {
  credentials = null;
}

/** Learn which masters there are, whenever a session begins: one of them may lead next. */
session.subscribe((ref) => {
  if (!ref) return;
  void post<Record<string, { address: string }>>("pool.get_masters", [ref]).then(
    (known) => (masters.value = Object.values(known).map((master) => originOf(master.address))),
    () => undefined, // the session has ended, and the next one will tell
  );
});

function logIn(user: string, password: string): Promise<string> {
  return post("session.login_with_password", [user, password, API_VERSION, "vmpool web page"]);
}

/** Sign out in all tabs. */
export async function signOut(): Promise<void> {
  tell("out");
  await end();
}

async function end(): Promise<void> {
  const ended = session.peek();
  credentials = null;
  keep("");
  await post("session.logout", [ended]).catch(() => undefined); // it may have ended already
}

/** Change the password of whoever is signed in, who stays so. */
export async function changePassword(old: string, next: string): Promise<void> {
  await call("session.change_password", old, next);
  if (credentials) credentials = [credentials[0], next];
}

/** Make a call in the session, which is renewed if it has ended. If the leader fails, the next one is asked, unless that could do it twice. */
export async function call<T>(method: string, ...parameters: unknown[]): Promise<T> {
  const end: End = Object.assign(AbortSignal.timeout(ANSWER_MS_MAX), { key: newKey() });
  for (let isRepeated = false; ; isRepeated = true) {
    while (connection.peek() === "lost" && !end.aborted) await pause(RETRY_MS);
    try {
      return await callUntil<T>(end, method, ...parameters);
    } catch (error) {
      // The key was removed before: it is there because the first call has put it there.
      if (isRepeated && error instanceof Failure && error.code === "MAP_DUPLICATE_KEY") return undefined as T;
      if (end.aborted || !canRepeat(method, error)) throw error;
      await pause(RETRY_MS);
      await findLeader();
    }
  }
}

/** When nobody wants the answer any more, and the key under which the pool does a task once, however often it is asked for it. */
type End = AbortSignal & { key?: string };
const newKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** What can be made again: tasks, what reads, and what says how something shall be. All else had better be a task. */
const REPEATABLE = /^Async|\.(get|set|add_tags|add_to_other|remove_from|assert|retrieve|ha_compute|probe|look_back|enable$|disable$|pause_ha|cancel$)/;

/** Whether a call can be made again after this: it was refused for certain, or may be made twice. */
function canRepeat(method: string, error: unknown): boolean {
  const code = error instanceof Failure ? error.code : "";
  const isUnknown = error instanceof Unreachable || code === "HOST_STILL_BOOTING";
  return code === "HOST_IS_SLAVE" || (isUnknown && REPEATABLE.test(method));
}

/** The same, once, for calls that wait: from `end` on, nobody wants the answer, and the server counts as away. */
export async function callUntil<T>(end: End, method: string, ...parameters: unknown[]): Promise<T> {
  for (;;) {
    const used = await currentSession();
    try {
      return await post<T>(method, [used, ...parameters], end);
    } catch (error) {
      if (!(error instanceof Failure && error.code === "SESSION_INVALID")) throw error;
      renewal ??= renew(used).finally(() => (renewal = null));
      await renewal;
    }
  }
}

/** Make a call in another session than that of the page. */
export function callAs<T>(other: string, method: string, ...parameters: unknown[]): Promise<T> {
  return post<T>(method, [other, ...parameters]);
}

/** Ask what was so at a moment; "" is now. */
export async function callAt<T>(moment: string, method: string, ...parameters: unknown[]): Promise<T> {
  if (!moment) return call<T>(method, ...parameters);
  const then = await call<string>("session.look_back", moment);
  const found = await callAs<T>(then, method, ...parameters);
  void callAs(then, "session.logout");
  return found;
}

async function renew(ended: string): Promise<void> {
  if (session.peek() !== ended) return;
  if (credentials) {
    try {
      return await signIn(...credentials);
    } catch (error) {
      // Without a leader, or with the server away, the session may still be renewed a little later.
      const isPassing = error instanceof Failure && ["HOST_STILL_BOOTING", "HOST_IS_SLAVE"].includes(error.code);
      if (!(error instanceof Failure) || isPassing) throw error;
      credentials = null;
    }
  }
  keep("");
  tell({ lacks: ended });
}

/** Ask all masters who leads, and turn to that one; to nobody else while none does. */
export async function findLeader(): Promise<void> {
  const leading = [...new Set([location.origin, ...masters.peek()])].map(async (origin) => {
    const answer = await fetch(`${origin}/health`, { signal: AbortSignal.timeout(HEALTH_MS_MAX) });
    if (!answer.ok) throw new Unreachable();
    return origin;
  });
  server.value = await Promise.any(leading).catch(() => server.peek());
}

/** The origin of the master with this address, which may lack the port: then it is the same as here. */
export function originOf(address: string): string {
  const url = new URL(location.origin);
  const isBareIpv6 = address.split(":").length > 2 && !address.startsWith("[");
  url.host = isBareIpv6 ? `[${address}]` : address;
  return url.origin;
}

function keep(ref: string): void {
  sessionStorage.setItem(STORED_SESSION, ref);
  session.value = ref;
}

/** The session, as soon as somebody has signed in. */
export async function currentSession(): Promise<string> {
  return session.peek() || nextSession();
}

function nextSession(): Promise<string> {
  return new Promise((resolve) => {
    const stop = session.subscribe((ref) => {
      if (ref) {
        resolve(ref);
        queueMicrotask(() => stop());
      }
    });
  });
}

async function post<T>(method: string, params: unknown[], end: End = AbortSignal.timeout(ANSWER_MS_MAX)): Promise<T> {
  let answer;
  try {
    const response = await fetch(`${server.peek()}/jsonrpc`, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...(end.key && { "Idempotency-Key": end.key }) },
      body: JSON.stringify({ jsonrpc: "2.0", id: ++requests, method, params }),
      signal: AbortSignal.any([end, asked.signal]),
    });
    if (!response.ok) throw new Unreachable();
    answer = await response.json();
  } catch {
    throw new Unreachable();
  }
  if (answer.error) throw new Failure(answer.error.message, answer.error.data ?? []);
  return answer.result as T;
}
