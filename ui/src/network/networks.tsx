// The Networks view: each network with its hosts and VMs, and a dialog to add a network.

import { computed, useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { watchDetails, pastRecords, records } from "../api/live";
import type { Network, Pif, Ref } from "../api/records";
import { isPermitted, permissionError } from "../api/role";
import { reportFailure, runAndReport, runTask } from "../api/tasks";
import { call, ApiError, NULL_REF } from "../api/xenapi";
import { showDialog } from "../dialog";
import { Checkbox, Field, Form, optionsOf, Select, type Option, type FormValues } from "../form";
import { Connectivity } from "../host/connectivity";
import { byName, hosts, formatNames } from "../model/view";
import { rename } from "../rename";
import { EmptyState } from "../card";
import { FormDialog, type FormControls } from "../form-dialog";
import { IconButton } from "../icon";
import { forEachRow, Table, type BulkAction, type Column } from "../table";
import type { ObjectAction } from "../object-actions";
import { useSnapshotRecords } from "../api/snapshot-records";
import { DefaultGroupsForm, SecurityGroups, securityGroups } from "./security-groups";
import { spelled } from "../spellings";

const LISTED_NAMES_MAX = 3;

const pifsOf = (network: Network): Pif[] =>
  network.PIFs.flatMap((ref) => records.pif.value.get(ref) ?? []);

/**
 * Return whether VMs can use a network: true unless it has PIFs and all are bond members. Bond
 * members have their own networks, which exist only for XenAPI.
 */
const isForVms = (network: Network): boolean => {
  const pifs = pifsOf(network);
  return pifs.length === 0 || pifs.some((pif) => pif.bond_slave_of === NULL_REF);
};

const allNetworks = () => [...records.network.value.values()].filter(isForVms).sort(byName);

/** Return the networks to which VMs can be connected, sorted by name. */
export const networks = (): Network[] =>
  allNetworks().filter((network) => !network.is_being_deleted);

/**
 * Return the networks that can carry a VLAN, sorted by name: the VM networks on a physical NIC or a
 * bond.
 */
const vlanParents = (): Network[] =>
  networks().filter((network) =>
    pifsOf(network).some((pif) => pif.physical || pif.bond_master_of.length > 0),
  );

const interfaces = computed(() => Map.groupBy(records.vif.value.values(), (vif) => vif.network));

const DEFAULT_MTU = 1500;

/** Return the VMs and snapshots that have an interface on a network. */
const usersOf = (network: Network) => [
  ...new Set(
    (interfaces.value.get(network.ref) ?? []).flatMap(({ VM }) => records.vm.value.get(VM) ?? []),
  ),
];
const vmsOf = (network: Network) => usersOf(network).filter((vm) => !vm.is_a_snapshot);

function typeOf(network: Network): string {
  if (network.is_private) return "Private";
  const pifs = pifsOf(network);
  const tag = pifs.find((pif) => pif.VLAN >= 0)?.VLAN;
  if (tag !== undefined) return `VLAN ${tag}`;
  return pifs.some((pif) => pif.bond_master_of.length > 0)
    ? "Bond"
    : pifs.length > 0
      ? "Physical"
      : "Host-internal";
}

const COLUMNS: Column<Network>[] = [
  { label: "Name", value: (network) => network.name_label },
  { label: "Type", value: typeOf },
  { label: "Hosts", cell: (network) => <Connections network={network} /> },
  {
    label: "Used by",
    kind: "text",
    needs: "wide",
    cell: (network) =>
      formatNames(vmsOf(network).sort(byName), LISTED_NAMES_MAX) || (
        <span class="detail">No VMs</span>
      ),
  },
  { label: "VMs", kind: "numeric", needs: "medium", value: (network) => vmsOf(network).length },
  {
    label: "MTU",
    kind: "numeric",
    needs: "medium",
    value: (network) => Number(network.MTU),
    cell: (network) => String(network.MTU),
  },
];

const BULK_ACTIONS: BulkAction<Network>[] = [
  {
    label: "Delete",
    method: "network.destroy",
    isDestructive: true,
    consequences: "A network on which a VM or snapshot has an interface is not deleted.",
    appliesTo: (network) => !whyNotDeletable(network),
    run: forEachRow(destroy),
  },
];

export function NetworksView() {
  useEffect(watchDetails, []);
  useSnapshotRecords("vif");
  return (
    <>
      <div class="toolbar">
        <p>The networks to which VMs can connect.</p>
        <FormDialog label="Add network" icon="add" method="network.create">
          {(close, cancel) => <NewNetwork close={close} cancel={cancel} />}
        </FormDialog>
      </div>
      <Table
        label="Networks"
        rows={allNetworks()}
        isPresorted
        columns={COLUMNS}
        keyOf={(network) => network.ref}
        nameOf={(network) => `Network ${network.name_label}`}
        actions={(network) => (
          <>
            {securityGroups().length > 0 && (
              <FormDialog
                label={`Default security groups of ${network.name_label}`}
                icon="protection"
                isCompact
                method="network.set_default_security_groups"
              >
                {(close) => <DefaultGroupsForm network={network} close={close} />}
              </FormDialog>
            )}
            {renderActions(network)}
          </>
        )}
        bulkActions={BULK_ACTIONS}
        empty={<EmptyState icon="network" title="No networks" />}
      />
      <SecurityGroups />
    </>
  );
}

const tunnelHosts = () =>
  hosts.value.filter((host) => host.capabilities.includes("private-networks"));

function Connections({ network }: { network: Network }) {
  const pifs = pifsOf(network);
  if (network.is_being_deleted) {
    const awaited = hosts.value.filter((host) => pifs.some((pif) => pif.host === host.ref));
    return <span class="detail">Being deleted, waiting for {formatNames(awaited)}</span>;
  }
  if (network.is_private) {
    const connected = new Set(tunnelHosts().map((host) => host.ref));
    return <Connectivity connectedHosts={connected} isPoolWide of={network} />;
  }
  if (pifs.length === 0) return <span class="detail">Within each host</span>;
  return (
    <>
      <Connectivity
        connectedHosts={
          new Set(pifs.filter((pif) => pif.currently_attached).map((pif) => pif.host))
        }
        isPoolWide
        of={network}
      />
      <RetryButtons network={network} pifs={pifs} />
    </>
  );
}

function whyNotDeletable(network: Network): string {
  if (!pifsOf(network).every(isPoolCreated))
    return "The network is configured on the machines, not by the pool.";
  return usersOf(network).length > 0 ? "The network is used by VMs or snapshots." : "";
}

export const networkActions = (network: Network): ObjectAction[] => [
  {
    label: "Rename",
    icon: "edit",
    blocker: permissionError("network.set_name_label"),
    run: () => rename("network", network),
  },
  {
    label: "Delete",
    icon: "delete",
    style: "danger",
    blocker: permissionError("network.destroy") || whyNotDeletable(network),
    run: () => reportFailure(`Delete ${network.name_label}`, remove(network)),
  },
];

const renderActions = (network: Network) =>
  networkActions(network).map(({ label, icon, style, blocker, run }) => (
    <IconButton
      key={label}
      icon={icon}
      class={style}
      label={`${label} network ${network.name_label}`}
      title={blocker}
      disabled={!!pastRecords.value || !!blocker}
      onClick={() => void run()}
    />
  ));

/** Return whether the pool created a PIF for a VLAN or bond, as opposed to a machine's own interface. */
const isPoolCreated = (pif: Pif): boolean =>
  pif.VLAN_master_of !== NULL_REF || pif.bond_master_of.length > 0;

/** Retry buttons for the live hosts that failed to connect the network's VLAN or bond. */
function RetryButtons({ network, pifs }: { network: Network; pifs: Pif[] }) {
  const failed = pifs.filter((pif) => isPoolCreated(pif) && !pif.currently_attached);
  const disconnected = hosts.value.flatMap((host) =>
    host.live ? failed.filter((pif) => pif.host === host.ref).map((pif) => ({ host, pif })) : [],
  );
  if (disconnected.length === 0) return null;
  return (
    <div class="actions">
      {disconnected.map(({ host, pif }) => (
        <button
          type="button"
          key={pif.ref}
          disabled={!!pastRecords.value || !isPermitted("PIF.plug")}
          title={permissionError("PIF.plug")}
          onClick={() =>
            void runAndReport(
              `Connect ${host.name_label} to ${network.name_label}`,
              "PIF.plug",
              pif.ref,
            )
          }
        >
          Retry on {host.name_label}
        </button>
      ))}
    </div>
  );
}

/** Reject if a network has interfaces. The pool is asked, because those of snapshots may not have been loaded. */
async function assertUnused(network: Network): Promise<void> {
  const vifs = await call("network.get_VIFs", network.ref);
  if (vifs.length > 0) throw new ApiError("NETWORK_CONTAINS_VIF", vifs);
}

async function remove(network: Network): Promise<void> {
  await assertUnused(network);
  const detail = "No VM or snapshot has an interface on this network, so no VM is affected.";
  if (
    await showDialog({
      title: `Delete network ${network.name_label}`,
      detail,
      confirmLabel: "Delete",
      isDestructive: true,
    })
  )
    await destroy(network);
}

/** Delete a network together with its VLAN or bond. A host that is down removes them when it returns. */
function destroy(network: Network): Promise<unknown> {
  return runTask("network.uninstall", network.ref, []);
}

interface NetworkSpec {
  name: string;
  mtu: number;
  /** For a VLAN: its ID and the parent network. */
  tag: string;
  carrier: Ref;
  /** For a bond: the names of its interfaces, and whether it uses LACP. */
  bond: string;
  lacp: boolean;
  isPrivate: boolean;
}

/** Create a network on all hosts. Without a VLAN ID or bond, it is private or host-internal. */
function createNetwork({
  name,
  mtu,
  tag,
  carrier,
  bond,
  lacp,
  isPrivate,
}: NetworkSpec): Promise<Ref> {
  const record = { name_label: name, MTU: mtu };
  if (tag) {
    const trunk = pifsOf(records.network.value.get(carrier)!)[0]!;
    return runTask("network.create_with_VLAN", record, trunk.ref, Number(tag));
  }
  if (!bond) return runTask(isPrivate ? "network.create_private" : "network.create", record);
  const devices = bond.split(/[\s,]+/).filter(Boolean);
  return runTask("network.create_with_bond", record, devices, lacp ? "lacp" : "active-backup");
}

/** The network types. Each has its own form fields. */
const KINDS = {
  vlan: "VLAN",
  bond: "Bond",
  private: "Private (encrypted, on all hosts)",
  host: "Host-internal",
};

function NewNetwork({ close, cancel }: FormControls) {
  const isBusy = useSignal(false);
  const selected = useSignal("");
  const kind = selected.value || (vlanParents().length > 0 ? "vlan" : "host");
  const isImpossible = (value: string) =>
    (value === "vlan" && vlanParents().length === 0) ||
    (value === "private" && tunnelHosts().length === 0);
  const kinds = Object.entries(KINDS).map(
    ([value, label]): Option => [value, label, isImpossible(value)],
  );

  function submit(values: FormValues) {
    const name = values.text("name");
    const spec = {
      name,
      mtu: Number(values.text("mtu") || DEFAULT_MTU),
      tag: values.text("tag"),
      carrier: values.text("carrier"),
      bond: values.text("bond"),
      lacp: values.has("lacp"),
      isPrivate: kind === "private",
    };
    isBusy.value = true;
    return reportFailure(
      `Add ${name}`,
      createNetwork(spec)
        .then(close)
        .finally(() => (isBusy.value = false)),
    );
  }

  return (
    <Form kind="add-network" aria-label="Add network" onValues={submit}>
      <Field label="Name" name="name" {...spelled("name")} required />
      <Select
        label="Type"
        value={kind}
        options={kinds}
        onPick={(value) => (selected.value = value)}
      />
      {kind === "vlan" && (
        <>
          <Field label="VLAN ID" type="number" name="tag" min="0" max="4094" required />
          {vlanParents().length > 1 ? (
            <Select label="Parent network" name="carrier" options={optionsOf(vlanParents())} />
          ) : (
            <input type="hidden" name="carrier" value={vlanParents()[0]?.ref} />
          )}
        </>
      )}
      {kind === "bond" && (
        <>
          <Field label="Unused interfaces" name="bond" required placeholder="eth1, eth2" />
          <Checkbox name="lacp">Use LACP (requires switch configuration)</Checkbox>
        </>
      )}
      <Field
        label="MTU"
        type="number"
        name="mtu"
        min="68"
        max="65535"
        placeholder={kind === "private" ? "Automatic" : String(DEFAULT_MTU)}
      />
      <div class="buttons">
        {cancel}
        <button type="submit" class="primary" disabled={isBusy.value}>
          Add
        </button>
      </div>
    </Form>
  );
}
