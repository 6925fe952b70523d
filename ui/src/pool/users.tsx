// Who may log in: users, groups and API tokens, each with its role.

import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { past, records } from "../api/live";
import type { Ref, Subject } from "../api/records";
import { may } from "../api/role";
import { attempt, runTask, wholeOrGone } from "../api/tasks";
import { call, changePassword } from "../api/xenapi";
import { Allowed } from "../allowed";
import { Changeable } from "../changeable";
import { ask } from "../ask";
import { Choice, Field, Form, Options, Select, type Option, type Values } from "../form";
import { opensFirst } from "../opens-first";
import { formatMoment } from "../time";
import { EnrolDialog, isEnrolling, useCodePrompt, withCode } from "./enrol";
import { SCOPED_ROLES, ScopeFields, scopeIn, scopeText } from "./scope";
import { timeOf } from "./view";

/** XenServer's, of which each may do what those before it may, and this; and vmpool's own. */
const ROLES: Record<string, string> = {
  "read-only": "Sees everything but passwords.",
  "vm-operator": "Also starts, stops and uses VMs.",
  "vm-admin": "Also creates, changes and deletes VMs and disks.",
  "vm-power-admin": "Also migrates VMs, and takes snapshots.",
  "pool-operator": "Also manages hosts, storage, networks and high availability.",
  "pool-admin": "May do everything.",
  replicator: "For another pool: brings replicas of its VMs, and asks for those that are replicated there.",
};
const KINDS = { user: "user", group: "group of a directory", token: "API token" };
const TOKEN_DAYS = 90;
const TOKEN_DAYS_MAX = 3_650;
const DAY_MS = 86_400_000;

type Roles = Record<string, Ref>;

const roleOptions = (roles: Roles): Option[] => Object.entries(roles).map(([role, ref]) => [ref, role]);

export function Users() {
  const roles = useSignal<Roles>({});
  useEffect(() => {
    const known = Object.keys(ROLES).map(async (name) => [name, (await call<Ref[]>("role.get_by_name_label", name))[0]!] as const);
    attempt("Read the roles", Promise.all(known).then((found) => (roles.value = Object.fromEntries(found))));
  }, []);
  const subjects = [...records.subject.value.values()].sort((one, other) => one.subject_identifier.localeCompare(other.subject_identifier));
  return (
    <section class="card" aria-label="Users">
      <h2>Users, groups and tokens</h2>
      <Allowed to="subject.create">
        <ul class="devices">{subjects.map((subject) => <Row key={subject.ref} subject={subject} roles={roles.value} />)}</ul>
      </Allowed>
      {subjects.length === 0 && <p class="detail">Only those in the masters' password files can log in.</p>}
      <div class="actions">
        {may("subject.create") && (
          <Changeable label="Add a user, group or token" to="subject.create">{(end, cancel) => <NewUser roles={roles.value} end={end} cancel={cancel} />}</Changeable>
        )}
        <Changeable label="Change your password" to="session.change_password">{(end, cancel) => <OwnPassword end={end} cancel={cancel} />}</Changeable>
        <button disabled={!!past.value} onClick={() => (isEnrolling.value = true)}>Two-factor authentication…</button>
      </div>
      {may("pool.set_totp_required") && <TotpPolicy />}
      {isEnrolling.value && <EnrolDialog />}
    </section>
  );
}

function TotpPolicy() {
  const [pool] = records.pool.value.values();
  if (!pool) return null;

  async function change(ref: Ref, isRequired: boolean) {
    const detail = "Users without a second factor are signed out, and must enrol at their next sign-in. First mark the accounts that programs use.";
    if (!isRequired || (await ask({ title: "Require two-factor authentication?", detail, verb: "Require" }))) await call("pool.set_totp_required", ref, isRequired);
  }

  return (
    <Choice checked={pool.totp_required} disabled={!!past.value} onClick={(event) => (event.preventDefault(), attempt("Two-factor policy", change(pool.ref, !pool.totp_required)))}>
      Require two-factor authentication
    </Choice>
  );
}

function kindOf(subject: Subject): string {
  if (subject.is_token) return `token, until ${formatMoment(timeOf(subject.valid_until))}`;
  return [subject.is_group && "group", subject.is_program && "program", subject.has_totp && "two-factor"].filter(Boolean).join(", ");
}

function Row({ subject, roles }: { subject: Subject; roles: Roles }) {
  const name = subject.subject_identifier;
  const isPast = !!past.value;
  const isOpen = useSignal(false);

  function setScope(values: Values) {
    attempt(`VMs of ${name}`, call("subject.set_scope", subject.ref, scopeIn(values)).then(() => (isOpen.value = false)));
  }

  async function setRole(role: Ref) {
    if (!subject.roles.includes(role)) await runTask("subject.add_to_roles", subject.ref, role);
    for (const held of subject.roles) if (held !== role) await call("subject.remove_from_roles", subject.ref, held);
  }

  async function setPassword() {
    const text = { label: "Password", value: "", isSecret: true };
    const answer = await ask({ title: `New password for ${name}`, detail: "The user's sessions end.", verb: "Set", text });
    if (answer) await call("subject.set_password", subject.ref, answer.text);
  }

  async function resetTotp() {
    const question = { title: `Reset the second factor of ${name}?`, detail: "The user's sessions end. The password alone then allows a new enrolment.", verb: "Reset", isHarsh: true };
    if (await ask(question)) await call("subject.reset_totp", subject.ref);
  }

  async function remove() {
    if (await ask({ title: `Remove ${name}?`, detail: "Its sessions end at once.", verb: "Remove", isHarsh: true })) await runTask("subject.destroy", subject.ref);
  }

  return (
    <li>
      <span>
        {name} <span class="detail">{[kindOf(subject), scopeText(subject.scope)].filter(Boolean).join(", ")}</span>
      </span>
      <div class="actions">
        <select
          {...opensFirst}
          aria-label={`Role of ${name}`}
          disabled={isPast || subject.is_token}
          value={subject.roles[0]}
          onChange={(event) => attempt(`Role of ${name}`, setRole(event.currentTarget.value))}
        >
          <Options of={roleOptions(roles)} />
        </select>
        {SCOPED_ROLES.some((role) => subject.roles.includes(roles[role]!)) && (
          <button disabled={isPast} aria-label={`VMs of ${name}`} aria-expanded={isOpen.value} onClick={() => (isOpen.value = !isOpen.value)}>Which VMs…</button>
        )}
        {!subject.is_token && !subject.is_group && (
          <button disabled={isPast} aria-label={`New password for ${name}`} onClick={() => attempt(`New password for ${name}`, setPassword())}>New password</button>
        )}
        {subject.has_totp && (
          <button disabled={isPast} aria-label={`Reset second factor of ${name}`} onClick={() => attempt(`Reset second factor of ${name}`, resetTotp())}>Reset second factor</button>
        )}
        {subject.has_password && !subject.has_totp && (
          <Choice
            checked={subject.is_program}
            disabled={isPast}
            aria-label={`Program account: ${name}`}
            onClick={(event) => (event.preventDefault(), attempt(`Program account: ${name}`, call("subject.set_is_program", subject.ref, !subject.is_program)))}
          >
            Program account
          </Choice>
        )}
        <button class="harsh" disabled={isPast} aria-label={`Remove ${name}`} onClick={() => attempt(`Remove ${name}`, remove())}>Remove</button>
      </div>
      {isOpen.value && (
        <Form class="fields" aria-label={`Scope of ${name}`} onSend={setScope}>
          <ScopeFields scope={subject.scope} />
          <button class="primary">Save</button>
          <button type="button" onClick={() => (isOpen.value = false)}>Cancel</button>
          <p class="detail wide">With any of these, {name} sees no other VMs; with none, the role counts for the whole pool.</p>
        </Form>
      )}
    </li>
  );
}

/** Create a user that logs in with this password, or without one a group of a directory or provider. */
async function createUser(name: string, role: Ref, password: string, scope: string[]): Promise<void> {
  const kind = { "subject-is-group": String(!password) };
  const user = await runTask("subject.create", { subject_identifier: name, other_config: kind });
  await wholeOrGone(() => runTask("subject.destroy", user), async () => {
    if (password) await call("subject.set_password", user, password);
    if (scope.length > 0) await call("subject.set_scope", user, scope);
    await runTask("subject.add_to_roles", user, role);
  });
}

/** Create an API token, and return it: the pool itself does not know it any more. */
export function newToken(name: string, role: Ref, days: number, scope: string[] = []): Promise<string> {
  const end = new Date(Date.now() + days * DAY_MS).toISOString().replace(/-|\.\d+/g, "");
  return call<string>("subject.create_token", name, role, end, scope);
}

async function createToken(name: string, role: Ref, days: number, scope: string[]): Promise<void> {
  const token = await newToken(name, role, days, scope);
  const detail = `It is valid for ${days} days, and is shown only now.`;
  await ask({ title: `Token of ${name}`, detail, verb: "Done", isNotice: true, text: { label: "Token", value: token } });
}

interface Ending {
  end: () => void;
  cancel: ComponentChildren;
}

function OwnPassword({ end, cancel }: Ending) {
  const prompt = useCodePrompt();
  const submit = (values: Values) => attempt("Change your password", prompt.attempt(changePassword(withCode(values, "old"), values.text("next")).then(end)));
  return (
    <Form class="fields" aria-label="Change your password" onSend={submit}>
      <Field label="Your password" name="old" type="password" required autocomplete="current-password" />
      <Field label="New one" name="next" type="password" required minLength={8} autocomplete="new-password" />
      {prompt.field}
      <button class="primary">Change</button>
      {cancel}
    </Form>
  );
}

function NewUser({ roles, end, cancel }: { roles: Roles } & Ending) {
  const kind = useSignal("user");
  const chosen = useSignal("read-only");

  function submit(values: Values) {
    const [name, role, scope] = [values.text("name"), values.text("role"), scopeIn(values)];
    const created = kind.value === "token" ? createToken(name, role, Number(values.get("days")), scope) : createUser(name, role, values.text("password"), scope);
    attempt(`Add ${name}`, created.then(end));
  }

  return (
    <Form class="fields" aria-label="Add a user" onSend={submit}>
      <Select label="New" value={kind} options={Object.entries(KINDS)} onChoose={(value) => (kind.value = value)} />
      <Field label="Name" name="name" required autocomplete="off" />
      {kind.value === "user" && <Field label="Password" name="password" type="password" required minLength={8} autocomplete="new-password" />}
      {kind.value === "token" && (
        <Field label="Valid, days" name="days" type="number" min="1" max={TOKEN_DAYS_MAX} required defaultValue={String(TOKEN_DAYS)} />
      )}
      <Select label="Role" name="role" options={roleOptions(roles)} onChoose={(ref) => (chosen.value = Object.keys(roles).find((role) => roles[role] === ref)!)} />
      {SCOPED_ROLES.includes(chosen.value) && <ScopeFields scope={[]} />}
      <button class="primary">Add</button>
      {cancel}
      <p class="detail wide">{ROLES[chosen.value]}</p>
    </Form>
  );
}
