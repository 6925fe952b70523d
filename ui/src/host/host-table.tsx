// The table of hosts.

import { call } from "../api/xenapi";
import { EmptyState } from "../card";
import { ExplainLink } from "../history/explanation";
import { Badge, Meter } from "../severity";
import { forEachRow, Table, type BulkAction, type Column } from "../table";
import { Conditions, HostStatus, stateOf } from "./host-status";
import { loadOf } from "../model/load";
import { formatBytes, linkTo, route, type HostView } from "../model/view";

const memoryShare = (host: HostView) =>
  host.memoryTotal ? host.memoryUsed / host.memoryTotal : undefined;

const COLUMNS: Column<HostView>[] = [
  {
    label: "Name",
    value: (host) => host.name_label,
    cell: (host) => (
      <>
        <a href={linkTo({ host: host.uuid })}>{host.name_label}</a>
        {host.isLeader && <Badge tone="info">leader</Badge>}
      </>
    ),
  },
  {
    label: "Status",
    value: stateOf,
    cell: (host) => (
      <>
        <HostStatus host={host} />
        {host.problems.length > 0 && (
          <ExplainLink
            of={host.ref}
            about={`Conditions of ${host.name_label}`}
            topics={[`host_condition:${host.name_label}`]}
          />
        )}
        <Conditions host={host} />
      </>
    ),
  },
  {
    label: "CPU",
    needs: "medium",
    value: (host) => loadOf(host.uuid) ?? -1,
    cell: (host) => <Meter fraction={loadOf(host.uuid)} />,
  },
  {
    label: "Memory",
    needs: "medium",
    value: (host) => memoryShare(host) ?? -1,
    cell: (host) => <Meter fraction={memoryShare(host)} />,
  },
  { label: "VMs", kind: "numeric", value: (host) => host.vms.length },
];

const FURTHER_COLUMNS: Column<HostView>[] = [
  {
    label: "Total memory",
    kind: "numeric",
    needs: "wide",
    value: (host) => host.memoryTotal,
    cell: (host) => formatBytes(host.memoryTotal),
  },
  { label: "Address", needs: "wide", value: (host) => host.address },
  { label: "Version", needs: "wide", value: (host) => host.software_version.vmpool ?? "" },
];

const BULK_ACTIONS: BulkAction<HostView>[] = [
  {
    label: "Enable",
    method: "host.enable",
    run: forEachRow((host) => call("host.enable", host.ref)),
  },
  {
    label: "Disable",
    method: "host.disable",
    run: forEachRow((host) => call("host.disable", host.ref)),
  },
];

/** A table of hosts. With `isSummary`, it has fewer columns and no selection. */
export function HostTable({ rows, isSummary }: { rows: HostView[]; isSummary?: boolean }) {
  return (
    <Table
      label="Hosts"
      rows={rows}
      columns={isSummary ? COLUMNS : [...COLUMNS, ...FURTHER_COLUMNS]}
      keyOf={(host) => host.uuid}
      nameOf={(host) => host.name_label}
      searchText={(host) => `${host.name_label} ${host.uuid} ${host.address} ${stateOf(host)}`}
      current={route.value.host}
      bulkActions={isSummary ? [] : BULK_ACTIONS}
      empty={<EmptyState icon="host" title="No hosts yet" />}
    />
  );
}
