// Users, groups and API tokens, and their roles.

import { Changes, changesOf } from "../api/changes";
import { useQuery } from "../use-query";
import { DocsLink } from "../navigation/docs-link";
import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { pastRecords, records, watchDetails } from "../api/live";
import type { Ref, Subject } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { reportFailure, runTask } from "../api/tasks";
import { call, callInSession, changePassword, NULL_REF, session } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { FormDialog, type FormControls } from "../form-dialog";
import { showDialog } from "../dialog";
import { Checkbox, Field, Form, Options, Select, type Option, type FormValues } from "../form";
import { openOnKey } from "../open-on-key";
import { formatMoment } from "../time";
import { EnrolDialog, isEnrolling } from "./enrolment";
import { useCodePrompt, withCode } from "./second-factor";
import { SCOPED_ROLES, ScopeFields, readScope, describeScope } from "./scope";
import { parseTime } from "../model/view";
import { Card, EmptyState } from "../card";
import { IconButton } from "../icon";
import { forEachRow, Table, type BulkAction, type Column } from "../table";
import { Directory } from "./directory";
import { offered, type ObjectAction } from "../object-actions";
import { lookUp } from "../untrusted";
import { spelled } from "../spellings";

/** XenServer's roles, each of which includes the previous ones, followed by vmpool's own role. */
const ROLES: Record<string, string> = {
  "read-only": "Can view everything except passwords.",
  "vm-operator": "Can also start, stop and use VMs.",
  "vm-admin": "Can also create, modify and delete VMs and disks.",
  "vm-power-admin": "Can also migrate VMs and take snapshots.",
  "pool-operator": "Can also manage hosts, storage, networks and high availability.",
  "pool-admin": "Has full access.",
  replicator:
    "For a remote pool: can send replicas of its VMs and request the VMs that are replicated to it.",
};
const KINDS = { user: "user", group: "LDAP or single sign-on group", token: "API token" };
const TOKEN_DAYS = 90;
const TOKEN_DAYS_MAX = 3_650;
const DAY_MS = 86_400_000;

type Roles = Record<string, Ref>;

const roleOptions = (roles: Roles): Option[] =>
  Object.entries(roles).map(([role, ref]) => [ref, role]);

const BULK_ACTIONS: BulkAction<Subject>[] = [
  {
    label: "Remove",
    method: "subject.destroy",
    isDestructive: true,
    consequences: "Their sessions are terminated immediately.",
    run: forEachRow((subject) => runTask("subject.destroy", subject.ref)),
  },
];

export function UsersView() {
  useEffect(watchDetails, []);
  const roles = useSignal<Roles>({});
  useEffect(() => {
    const lookups = Object.keys(ROLES).map(
      async (name) => [name, (await call("role.get_by_name_label", name))[0]!] as const,
    );
    reportFailure(
      "Load roles",
      Promise.all(lookups).then((entries) => (roles.value = Object.fromEntries(entries))),
    );
  }, []);
  const subjects = [...records.subject.value.values()].sort((a, b) =>
    a.subject_identifier.localeCompare(b.subject_identifier),
  );
  return (
    <>
      <section class="stack" aria-label="Users">
        <div class="toolbar">
          <p>
            Users, groups and API tokens. Users in the masters' password files, such as root, are
            not listed.
          </p>
          <FormDialog label="Add user, group or token" icon="add" method="subject.create">
            {(close, cancel) => <NewUser roles={roles.value} close={close} cancel={cancel} />}
          </FormDialog>
        </div>
        <Table
          label="Users"
          rows={subjects}
          isPresorted
          columns={columnsFor(roles.value)}
          keyOf={(subject) => subject.ref}
          nameOf={(subject) => subject.subject_identifier}
          actions={(subject) => <Actions subject={subject} roles={roles.value} />}
          bulkActions={BULK_ACTIONS}
          empty={
            <EmptyState icon="user" title="No users yet">
              Only users in the masters' password files can log in.
            </EmptyState>
          }
        />
      </section>
      <div class="card-grid even">
        <Authentication />
        {isPermitted("pool.enable_external_auth") && <Directory />}
      </div>
    </>
  );
}

/** Return whether the user is a local account. The pool stores no other passwords. */
function useHasPoolPassword(): boolean | undefined {
  const ref = session.value;
  const subject = useQuery(() => callInSession(ref, "session.get_subject", ref), [ref]);
  return subject === NULL_REF ? false : records.subject.value.get(subject ?? "")?.has_password;
}

function Authentication() {
  const hasPoolPassword = useHasPoolPassword();
  return (
    <Card title="Authentication" icon="key">
      <p class="detail">
        {hasPoolPassword === false ? (
          <>
            The password of root is in <code>/etc/vmpool/password</code>, or in another{" "}
            <code>password_file</code>, and must be changed on each master. Users of a directory
            change their password there.
            <DocsLink
              page="how-to/users.md#change-roots-password"
              label="How to change root's password"
            />
          </>
        ) : (
          "Change your own password, or set up an authenticator app as a second factor."
        )}
      </p>
      <div class="actions">
        {hasPoolPassword && (
          <FormDialog label="Change password" method="session.change_password">
            {(close, cancel) => <PasswordForm close={close} cancel={cancel} />}
          </FormDialog>
        )}
        <button
          type="button"
          disabled={!!pastRecords.value}
          onClick={() => (isEnrolling.value = true)}
        >
          Two-factor authentication…
        </button>
      </div>
      {isPermitted("pool.set_totp_required") && <TotpPolicy />}
      {isEnrolling.value && <EnrolDialog />}
    </Card>
  );
}

function TotpPolicy() {
  const [pool] = records.pool.value.values();
  if (!pool) return null;

  async function change(ref: Ref, isRequired: boolean) {
    const detail =
      "Users without a second factor are logged out and must enrol at their next login. Mark service accounts first.";
    if (
      !isRequired ||
      (await showDialog({
        title: "Require two-factor authentication",
        detail,
        confirmLabel: "Require",
      }))
    )
      await call("pool.set_totp_required", ref, isRequired);
  }

  return (
    <Checkbox
      checked={pool.totp_required}
      disabled={!!pastRecords.value}
      onClick={(event) => {
        event.preventDefault();
        reportFailure("Set the two-factor policy", change(pool.ref, !pool.totp_required));
      }}
    >
      Require two-factor authentication
    </Checkbox>
  );
}

function kindOf(subject: Subject): string {
  if (subject.is_token) return `token, expires ${formatMoment(parseTime(subject.valid_until))}`;
  return [
    subject.is_group ? "group" : "user",
    subject.is_service_account && "service account",
    subject.has_totp && "two-factor",
  ]
    .filter(Boolean)
    .join(", ");
}

const columnsFor = (roles: Roles): Column<Subject>[] => [
  { label: "Name", value: (subject) => subject.subject_identifier },
  { label: "Type", needs: "medium", value: kindOf },
  {
    label: "Role",
    value: (subject) =>
      Object.keys(roles).find((role) => subject.roles.includes(lookUp(roles, role)!)) ?? "",
    cell: (subject) => <RoleSelect subject={subject} roles={roles} />,
  },
  {
    label: "Scope",
    kind: "text",
    needs: "medium",
    value: (subject) => describeScope(subject.scope) || "entire pool",
  },
];

function RoleSelect({ subject, roles }: { subject: Subject; roles: Roles }) {
  const label = `Role of ${subject.subject_identifier}`;

  async function choose(list: HTMLSelectElement) {
    const role = list.value;
    list.value = subject.roles[0] ?? ""; // The row shows only what the pool has stored.
    const confirmation = {
      title: `Make ${subject.subject_identifier} a pool-admin`,
      detail: "A pool-admin can do everything, including changing other users' access.",
      confirmLabel: "Grant",
    };
    if (role !== lookUp(roles, "pool-admin") || (await showDialog(confirmation)))
      await reportFailure(label, setRole(role));
  }

  function setRole(role: Ref) {
    const changes = new Changes();
    changes.expect("subject", subject.ref, "roles", subject.roles);
    for (const current of subject.roles)
      if (current !== role) changes.add("subject.remove_from_roles", subject.ref, current);
    if (!subject.roles.includes(role)) changes.add("subject.add_to_roles", subject.ref, role);
    return changes.send();
  }

  const isDisabled = !!pastRecords.value || subject.is_token || !isPermitted("subject.create");
  return (
    <select
      {...openOnKey}
      aria-label={label}
      disabled={isDisabled}
      value={subject.roles[0]}
      onChange={(event) => choose(event.currentTarget)}
    >
      <Options of={roleOptions(roles)} />
    </select>
  );
}

function ScopeForm({ subject, close, cancel }: { subject: Subject } & FormControls) {
  const name = subject.subject_identifier;
  const { value: shown } = useSignal(subject.scope);
  const save = (scope: string[]) =>
    changesOf((changes) => changes.set("subject", subject.ref, "scope", shown, scope)).send();
  return (
    <Form
      kind="scope"
      aria-label={`Scope of ${name}`}
      onValues={(values) =>
        reportFailure(`Set scope of ${name}`, save(readScope(values)).then(close))
      }
    >
      <p class="detail">
        With a scope, {name} sees only the matching VMs. Without one, the role applies to the entire
        pool.
      </p>
      <ScopeFields scope={subject.scope} />
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary">
          Save
        </button>
      </div>
    </Form>
  );
}

/** Return the actions of a user, group or token. Each label is followed by the name. */
export function userActions(subject: Subject): ObjectAction[] {
  const name = subject.subject_identifier;

  async function setPassword() {
    const text = { label: "Password", value: "", isSecret: true };
    await showDialog({
      title: `Set password for ${name}`,
      detail: "The user's sessions will be terminated.",
      confirmLabel: "Set",
      text,
      run: (input) => call("subject.set_password", subject.ref, input.text),
    });
  }

  async function resetTotp() {
    const options = {
      title: `Reset second factor of ${name}`,
      detail:
        "The user's sessions will be terminated. The password alone is then sufficient to enrol again.",
      confirmLabel: "Reset",
      isDestructive: true,
    };
    if (await showDialog(options)) await call("subject.reset_totp", subject.ref);
  }

  async function remove() {
    if (
      await showDialog({
        title: `Remove ${name}`,
        detail: "Its sessions are terminated immediately.",
        confirmLabel: "Remove",
        isDestructive: true,
      })
    )
      await runTask("subject.destroy", subject.ref);
  }

  return offered<ObjectAction>([
    subject.has_totp && { label: "Reset second factor of", icon: "reboot", run: resetTotp },
    !subject.is_token &&
      !subject.is_group && { label: "Set password for", icon: "key", run: setPassword },
    { label: "Remove", icon: "delete", style: "danger", run: remove },
  ]).map((action) => ({
    ...action,
    blocker: permissionError("subject.create"),
    run: () => reportFailure(`${action.label} ${name}`, action.run() as Promise<void>),
  }));
}

function Actions({ subject, roles }: { subject: Subject; roles: Roles }) {
  const name = subject.subject_identifier;
  const isPast = !!pastRecords.value;
  return (
    <RequirePermission method="subject.create">
      {subject.has_password && !subject.has_totp && (
        <Checkbox
          checked={subject.is_service_account}
          disabled={isPast}
          aria-label={`Service account: ${name}`}
          onClick={(event) => {
            event.preventDefault();
            reportFailure(
              `Service account: ${name}`,
              call("subject.set_is_service_account", subject.ref, !subject.is_service_account),
            );
          }}
        >
          <span class="detail">Service account</span>
        </Checkbox>
      )}
      {SCOPED_ROLES.some((role) => subject.roles.includes(lookUp(roles, role)!)) && (
        <FormDialog
          label={`Edit scope of ${name}`}
          icon="edit"
          isCompact
          method="subject.set_scope"
        >
          {(close, cancel) => <ScopeForm subject={subject} close={close} cancel={cancel} />}
        </FormDialog>
      )}
      {userActions(subject).map(({ label, icon, style, run }) => (
        <IconButton
          key={label}
          icon={icon}
          class={style}
          label={`${label} ${name}`}
          disabled={isPast}
          onClick={() => void run()}
        />
      ))}
    </RequirePermission>
  );
}

/**
 * Create a user with a password or, if `password` is empty, a group of an LDAP directory or
 * identity provider. An empty `scope` means the whole pool.
 */
async function createUser(
  name: string,
  role: Ref,
  password: string,
  scope: string[],
): Promise<void> {
  if (password) return void (await call("subject.create_user", name, password, role, scope));
  const changes = new Changes();
  const record = { subject_identifier: name, other_config: { "subject-is-group": "true" } };
  const group = changes.add("subject.create", record);
  changes.add("subject.set_scope", group, scope);
  changes.add("subject.add_to_roles", group, role);
  await changes.send();
}

/**
 * Create an API token that is valid for `days` days, and return it. The pool cannot show the token
 * again. An empty `scope` means the whole pool.
 */
export function issueToken(
  name: string,
  role: Ref,
  days: number,
  scope: string[] = [],
  replicaKeepHours = "",
): Promise<string> {
  const expiry = new Date(Date.now() + days * DAY_MS).toISOString().replace(/-|\.\d+/g, "");
  return call("subject.create_token", name, role, expiry, scope, replicaKeepHours);
}

async function createToken(name: string, role: Ref, days: number, scope: string[]): Promise<void> {
  const token = await issueToken(name, role, days, scope);
  const detail = `The token is valid for ${days} days and is shown only once.`;
  await showDialog({
    title: `API token ${name}`,
    detail,
    confirmLabel: "Done",
    isNotice: true,
    text: { label: "Token", value: token },
  });
}

function PasswordForm({ close, cancel }: FormControls) {
  const prompt = useCodePrompt();
  const submit = (values: FormValues) =>
    reportFailure(
      "Change password",
      prompt.attempt(changePassword(withCode(values, "old"), values.text("next")).then(close)),
    );
  return (
    <Form kind="change-password" aria-label="Change password" onValues={submit}>
      <Field
        label="Current password"
        name="old"
        type="password"
        required
        autocomplete="current-password"
      />
      <Field
        label="New password"
        name="next"
        type="password"
        required
        minLength={8}
        autocomplete="new-password"
      />
      {prompt.field}
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary">
          Change
        </button>
      </div>
    </Form>
  );
}

function NewUser({ roles, close, cancel }: { roles: Roles } & FormControls) {
  const kind = useSignal("user");
  const selectedRole = useSignal("read-only");

  function submit(values: FormValues) {
    const [name, role, scope] = [values.text("name"), values.text("role"), readScope(values)];
    const created =
      kind.value === "token"
        ? createToken(name, role, Number(values.get("days")), scope)
        : createUser(name, role, values.text("password"), scope);
    return reportFailure(`Add ${name}`, created.then(close));
  }

  return (
    <Form kind="add-user" aria-label="Add user" onValues={submit}>
      <Select
        label="Type"
        value={kind}
        options={Object.entries(KINDS)}
        onPick={(value) => (kind.value = value)}
      />
      <Field label="Name" name="name" {...spelled("name")} required autocomplete="off" />
      {kind.value === "user" && (
        <Field
          label="Password"
          name="password"
          type="password"
          required
          minLength={8}
          autocomplete="new-password"
        />
      )}
      {kind.value === "token" && (
        <Field
          label="Validity (days)"
          name="days"
          type="number"
          min="1"
          max={TOKEN_DAYS_MAX}
          required
          defaultValue={String(TOKEN_DAYS)}
        />
      )}
      <Select
        label="Role"
        name="role"
        options={roleOptions(roles)}
        onPick={(ref) =>
          (selectedRole.value = Object.keys(roles).find((role) => lookUp(roles, role) === ref)!)
        }
      />
      <p class="detail">{lookUp(ROLES, selectedRole.value)}</p>
      {SCOPED_ROLES.includes(selectedRole.value) && <ScopeFields scope={[]} />}
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary">
          Add
        </button>
      </div>
    </Form>
  );
}
