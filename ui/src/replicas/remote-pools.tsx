// Remote pools for disaster recovery: the pools that this pool replicates to, and the replicas that it holds for
// others.

import { Form } from "../form";
import { pastRecords, records } from "../api/live";
import { role } from "../api/role";
import { reportFailure } from "../api/tasks";
import { call, originOf } from "../api/xenapi";
import { RequirePermission } from "../require-permission";
import { showDialog } from "../dialog";
import { tryEach } from "../try-each";
import { FirstItems } from "../first-items";
import { FormDialog } from "../form-dialog";
import { FailoverAllButton, SiteReplica } from "../vm/site-replica";
import { isRemoteReplica, remotePools } from "../vm/site-replication";
import { NumberField } from "../number-field";
import { issueToken } from "../users/users";
import { pluralize, guests, linkTo } from "../model/view";
import { Card, EmptyState } from "../card";
import { Table, type Column } from "../table";

const ACCOUNT_VALIDITY_DAYS = 3_650;
const FIRST_ROWS = 50;
/** The default replication policy retains replicas at least this long anyway. */
const MIN_RETENTION_HOURS_DEFAULT = 6;
/** The pattern that the pool requires for names of remote pools. */
const NAME_PATTERN = "[a-zA-Z0-9][a-zA-Z0-9.\\-]{0,62}";

/**
 * The credentials that let another pool replicate to this one. The user copies them, as one string, between the web
 * UIs.
 */
interface Invitation {
  /** The name of the inviting pool in the invited pool. */
  name: string;
  account: Record<string, string>;
}

/**
 * Create a replicator token for the remote pool `other`, and show the invitation. `own` is this
 * pool's name at the remote site. `hours` is the minimum retention of that pool's replicas; 0 sets
 * none. The token is valid for ACCOUNT_VALIDITY_DAYS.
 */
async function invite(own: string, other: string, hours: number): Promise<void> {
  const masters = (await call("pool.get_masters")) as Record<string, { address: string }>;
  const [replicator] = await call("role.get_by_name_label", "replicator");
  const account = {
    server: Object.values(masters)
      .map(({ address }) => originOf(address))
      .join(),
    user: "token",
    password: await issueToken(
      other,
      replicator!,
      ACCOUNT_VALIDITY_DAYS,
      [],
      hours ? String(hours) : "",
    ),
    known_as: other,
    authority: await call("pool.get_ca_certificates"),
  };
  const invitation: Invitation = { name: own, account };
  const detail =
    `Copy this invitation and paste it into the web UI of ${other}, under Replicas > Remote ` +
    "pools. It is shown only once. Anyone who has it can send replicas to this pool and " +
    "request the VMs that are replicated to that pool. To revoke it, remove its token under Users.";
  await showDialog({
    title: `Invitation for ${other}`,
    detail,
    confirmLabel: "Done",
    isNotice: true,
    text: { label: "Invitation", value: btoa(JSON.stringify(invitation)) },
  });
}

/**
 * Store the account from a pasted invitation, so that this pool can replicate to the inviting pool. If the text cannot
 * be decoded, show a notice and return normally.
 */
async function accept(text: string): Promise<void> {
  let invitation: Invitation;
  try {
    const { name, account } = JSON.parse(atob(text.trim()));
    invitation = { name, account };
  } catch {
    await showDialog({
      title: "Invalid invitation",
      detail:
        "Create an invitation in the web UI of the other pool, under Replicas > Remote pools > Invite pool.",
      confirmLabel: "Close",
      isNotice: true,
    });
    return;
  }
  await call("pool.set_site_account", invitation.name, invitation.account);
}

const replicatedTo = (name: string) =>
  [...records.vm.value.values()].filter(
    (vm) => vm.site_replication.pool === name && !isRemoteReplica(vm) && !vm.is_a_snapshot,
  );

const COLUMNS: Column<string>[] = [
  { label: "Pool", value: (name) => name },
  {
    label: "Replicated VMs",
    value: (name) => replicatedTo(name).length,
    cell: (name) => pluralize(replicatedTo(name).length, "VM"),
  },
];

export function RemotePools() {
  const replicas = guests.value.filter(isRemoteReplica);
  return (
    <section class="stack" aria-label="Remote pools">
      <div class="toolbar">
        <h2>Remote pools</h2>
        {role.value === "pool-admin" && <PairingForms />}
      </div>
      <Table
        label="Connected pools"
        rows={remotePools()}
        columns={COLUMNS}
        keyOf={(name) => name}
        nameOf={(name) => name}
        actions={(name) => <DisconnectButton name={name} />}
        empty={
          <EmptyState icon="replica" title="No remote pools">
            A remote pool holds VM replicas and can run them if this pool fails. To connect one,
            accept its invitation.
          </EmptyState>
        }
      />
      {[...Map.groupBy(replicas, (vm) => vm.held_replica.source!)].map(([source, vms]) => (
        <Card key={source} title={`Replicas from ${source}`} icon="replica">
          <ul class="devices">
            <FirstItems
              count={FIRST_ROWS}
              items={vms.map((vm) => (
                <li key={vm.ref}>
                  <a href={linkTo({ vm: vm.uuid })}>{vm.name_label}</a>
                  <SiteReplica vm={vm} />
                </li>
              ))}
            />
          </ul>
          {vms.length > 1 && <FailoverAllButton vms={vms} />}
        </Card>
      ))}
    </section>
  );
}

function DisconnectButton({ name }: { name: string }) {
  async function disconnect() {
    const replicated = replicatedTo(name);
    const detail = replicated.length
      ? `${pluralize(replicated.length, "VM")} will no longer be replicated, and their working ` +
        `snapshots will be deleted. Existing replicas in ${name} are kept.`
      : `Existing replicas in ${name} are kept.`;
    if (
      !(await showDialog({
        title: `Disconnect ${name}`,
        detail,
        confirmLabel: "Disconnect",
        isDestructive: true,
      }))
    )
      return;
    if (
      !(await tryEach("VMs still replicated", replicated, (vm) =>
        call("VM.replicate_to_pool", vm.ref, ""),
      ))
    )
      return;
    await call("pool.set_site_account", name, {});
  }

  return (
    <RequirePermission method="pool.set_site_account">
      <button
        type="button"
        class="danger"
        disabled={!!pastRecords.value}
        aria-label={`Disconnect ${name}`}
        onClick={() => reportFailure(`Disconnect ${name}`, disconnect())}
      >
        Disconnect…
      </button>
    </RequirePermission>
  );
}

/** Forms to create and accept invitations. Failback requires that both pools invite each other. */
function PairingForms() {
  const submitHandler =
    (title: string, close: () => void, action: (values: FormData) => Promise<void>) =>
    (values: FormData) =>
      reportFailure(title, action(values).then(close));
  return (
    <div class="row">
      <FormDialog label="Invite pool" method="subject.create_token">
        {(close, cancel) => (
          <Form
            kind="invite-pool"
            aria-label="Invite pool"
            onValues={submitHandler("Invite pool", close, (values) =>
              invite(
                String(values.get("own")),
                String(values.get("other")),
                Number(values.get("hours")),
              ),
            )}
          >
            <label>
              Name of the remote pool
              <input name="other" required pattern={NAME_PATTERN} placeholder="paris" />
            </label>
            <label>
              Name of this pool at the remote site
              <input name="own" required pattern={NAME_PATTERN} placeholder="rome" />
            </label>
            <NumberField
              label="Minimum replica retention (hours)"
              name="hours"
              value={MIN_RETENTION_HOURS_DEFAULT}
              min={0}
              step="1"
            />
            <div class="buttons">
              {cancel}
              <button type="submit" class="primary">
                Invite
              </button>
            </div>
          </Form>
        )}
      </FormDialog>
      <FormDialog label="Accept invitation" method="pool.set_site_account">
        {(close, cancel) => (
          <Form
            kind="accept-invitation"
            aria-label="Accept invitation"
            onValues={submitHandler("Accept invitation", close, (values) =>
              accept(String(values.get("text"))),
            )}
          >
            <label class="wide">
              Invitation from the remote pool
              <input
                name="text"
                required
                type="password"
                autocomplete="off"
                placeholder="Paste the invitation"
              />
            </label>
            <div class="buttons">
              {cancel}
              <button type="submit" class="primary">
                Connect
              </button>
            </div>
          </Form>
        )}
      </FormDialog>
    </div>
  );
}
