// The Replicas view: the replication of this pool's VMs, and the remote pools with the replicas that they have sent.

import { useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { watchDetails } from "../api/live";
import { isFullyLoaded, type Vm } from "../api/records";
import { runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { EmptyState } from "../card";
import { optionsOf, Select, type Option } from "../form";
import { FormDialog, type FormControls } from "../form-dialog";
import { Badge } from "../severity";
import { forEachRow, Table, type BulkAction, type Column } from "../table";
import { formatMoment } from "../time";
import { HostReplicationForm } from "../vm/host-replication-form";
import { replicaStatuses, type ReplicaStatus } from "../vm/replicas";
import { isRemoteReplica, remotePools } from "../vm/site-replication";
import { SiteReplicationForm } from "../vm/site-replication-form";
import { RemotePools } from "./remote-pools";
import { guests, hosts, linkTo, protectableGuests } from "../model/view";

type Row = ReplicaStatus & { vm: Vm };

const stateOf = ({ error, isLate, progress, moment }: Row) =>
  error
    ? "failing"
    : isLate
      ? "overdue"
      : progress
        ? "syncing"
        : moment
          ? "up to date"
          : "no replica yet";
const TONES = {
  failing: "critical",
  overdue: "warning",
  syncing: "info",
  "up to date": "good",
  "no replica yet": "warning",
} as const;

const COLUMNS: Column<Row>[] = [
  {
    label: "VM",
    value: ({ vm }) => vm.name_label,
    cell: ({ vm }) => <a href={linkTo({ vm: vm.uuid })}>{vm.name_label}</a>,
  },
  { label: "Replica", value: (row) => row.location },
  {
    label: "Status",
    kind: "text",
    value: stateOf,
    cell: (row) => (
      <>
        <Badge tone={TONES[stateOf(row)]}>{stateOf(row)}</Badge>{" "}
        <span class="detail">{row.error || row.progress}</span>
      </>
    ),
  },
  {
    label: "Size",
    kind: "numeric",
    needs: "wide",
    value: (row) => row.bytes || 0,
    cell: (row) => row.size,
  },
  {
    label: "Last sync",
    kind: "numeric",
    needs: "medium",
    value: (row) => row.moment?.getTime() ?? 0,
    cell: (row) => row.moment && formatMoment(row.moment),
  },
  {
    label: "Next sync",
    kind: "numeric",
    needs: "wide",
    value: (row) => row.next?.getTime() ?? 0,
    cell: (row) => row.next && formatMoment(row.next),
  },
];

const BULK_ACTIONS: BulkAction<Row>[] = [
  {
    label: "Stop replication",
    method: "VM.stop_replication",
    isDestructive: true,
    consequences:
      "The existing replicas remain, but are no longer updated. The VMs no longer fail over to them automatically.",
    run: forEachRow(({ vm, isRemote }) =>
      isRemote
        ? call("VM.replicate_to_pool", vm.ref, "")
        : runTask("VM.stop_replication", vm.ref, false),
    ),
  },
];

/** The choice of a VM and of the kind of destination, followed by the form that the VM's panel also uses. */
function NewReplication({ close, cancel }: FormControls) {
  const selected = useSignal("");
  const kinds: Option[] = [
    ["host", "Another host", hosts.value.length < 2],
    ["pool", "A remote pool", remotePools().length === 0],
  ];
  const kind = useSignal(kinds.find(([, , isDisabled]) => !isDisabled)?.[0]);
  const vms = protectableGuests.value.filter((vm) => isFullyLoaded(vm) && !isRemoteReplica(vm));
  const vm = vms.find(({ ref }) => ref === selected.value);
  const PolicyForm = kind.value === "host" ? HostReplicationForm : SiteReplicationForm;
  return (
    <div class="settings">
      {!kind.value ? (
        <p>Replication requires a second host or a remote pool.</p>
      ) : (
        <div class="fields">
          <Select
            label="VM"
            value={selected}
            options={[["", "Select a VM"], ...optionsOf(vms)]}
            onPick={(ref) => (selected.value = ref)}
          />
          <Select
            label="Replicate to"
            value={kind.value}
            options={kinds}
            onPick={(value) => (kind.value = value)}
          />
        </div>
      )}
      {vm ? (
        <PolicyForm key={vm.ref} vm={vm} onDone={close} />
      ) : (
        <div class="buttons">{cancel}</div>
      )}
    </div>
  );
}

export function ReplicasView() {
  useEffect(watchDetails, []);
  return (
    <>
      <div class="toolbar">
        <p>A replica is a regularly updated copy of a VM on another host or in another pool.</p>
        <FormDialog label="Replicate a VM" icon="add" method="VM.replicate">
          {(close, cancel) => <NewReplication close={close} cancel={cancel} />}
        </FormDialog>
      </div>
      <Table
        label="Replicas"
        rows={guests.value.flatMap((vm) =>
          replicaStatuses(vm).map((status) => ({ ...status, vm })),
        )}
        columns={COLUMNS}
        keyOf={({ vm, location }) => `${vm.ref} ${location}`}
        nameOf={({ vm, location }) => `${vm.name_label} ${location}`}
        bulkActions={BULK_ACTIONS}
        empty={
          <EmptyState icon="replica" title="No replicated VMs">
            A VM that has a replica can fail over even if its storage is lost.
          </EmptyState>
        }
      />
      <RemotePools />
    </>
  );
}
