// The Storage view: the SRs with their usage and connected hosts, all disks, and the dialogs to
// import files and add storage.

import { useEffect } from "preact/hooks";
import { watchDetails, records } from "../api/live";
import type { Sr } from "../api/records";
import { runTask } from "../api/tasks";
import { EmptyState } from "../card";
import { FormDialog } from "../form-dialog";
import { Connectivity } from "../host/connectivity";
import { formatBytes, linkTo, pool, route, srName } from "../model/view";
import { Badge, Meter } from "../severity";
import { forEachRow, Table, type Column } from "../table";
import { currentSection, SectionTabs } from "../tabs";
import { DiskTable } from "./disk-table";
import { NewSr } from "./new-sr";
import { hostsOf, isIsoLibrary, pbdsOf, srs } from "./sr-options";
import { ImportForm, ImportStatus } from "./uploads";

const SECTIONS = { "": "Repositories", disks: "Disks" };

const usageOf = (sr: Sr) =>
  sr.physical_size > 0 ? sr.physical_utilisation / sr.physical_size : undefined;
const typeOf = (sr: Sr) =>
  isIsoLibrary(sr) ? "ISO library" : `${sr.shared ? "Shared" : "Local"} (${sr.type})`;
const sizeColumn = (
  label: string,
  needs: Column<Sr>["needs"],
  value: (sr: Sr) => number,
): Column<Sr> => ({ label, needs, kind: "numeric", value, cell: (sr) => formatBytes(value(sr)) });

const COLUMNS: Column<Sr>[] = [
  {
    label: "Name",
    value: (sr) => srName(sr),
    cell: (sr) => (
      <>
        <a href={linkTo({ sr: sr.uuid })}>{srName(sr)}</a>
        {sr.ref === pool.value?.default_SR && (
          <Badge tone="info" title="Default storage for new disks">
            default
          </Badge>
        )}
      </>
    ),
  },
  { label: "Type", needs: "medium", value: typeOf },
  {
    label: "Hosts",
    needs: "medium",
    cell: (sr) => (
      <>
        <Connectivity connectedHosts={new Set(hostsOf(sr.ref))} isPoolWide={sr.shared} of={sr} />
        <FailedPaths sr={sr} />
      </>
    ),
  },
  {
    label: "Usage",
    value: (sr) => usageOf(sr) ?? -1,
    cell: (sr) => <Meter fraction={usageOf(sr)} />,
  },
  sizeColumn("Used", "wide", (sr) => sr.physical_utilisation),
  sizeColumn("Free", "medium", (sr) => sr.physical_size - sr.physical_utilisation),
  sizeColumn("Size", "wide", (sr) => sr.physical_size),
];

function FailedPaths({ sr }: { sr: Sr }) {
  const count = pbdsOf(sr.ref)
    .flatMap((pbd) => Object.values(pbd.paths))
    .filter((isUp) => !isUp).length;
  return (
    count > 0 && (
      <a href={linkTo({ sr: sr.uuid, tab: "paths" })}>
        <Badge tone="warning">
          {count} failed {count === 1 ? "path" : "paths"}
        </Badge>
      </a>
    )
  );
}

export function StorageView() {
  useEffect(watchDetails, []);
  // Networks are loaded together with SRs and every pool has one, so their presence means that loading has finished.
  const isLoaded = records.network.value.size > 0;
  return (
    <>
      <div class="toolbar">
        <SectionTabs sections={SECTIONS} />
        {srs().length > 0 && (
          <FormDialog label="Import files" icon="upload" method="http/put_import">
            {(close, cancel) => <ImportForm close={close} cancel={cancel} />}
          </FormDialog>
        )}
        <FormDialog label="Add storage" icon="add" method="SR.create">
          {(close, cancel) => <NewSr close={close} cancel={cancel} />}
        </FormDialog>
      </div>
      <ImportStatus />
      {isLoaded && (currentSection(SECTIONS) ? <DiskTable /> : <SrTable />)}
    </>
  );
}

function SrTable() {
  return (
    <Table
      label="Repositories"
      rows={srs()}
      columns={COLUMNS}
      keyOf={(sr) => sr.uuid}
      nameOf={(sr) => `Storage ${srName(sr)}`}
      searchText={(sr) => `${srName(sr)} ${typeOf(sr)}`}
      current={route.value.sr}
      bulkActions={[
        { label: "Rescan", method: "SR.scan", run: forEachRow((sr) => runTask("SR.scan", sr.ref)) },
      ]}
      empty={
        <EmptyState icon="storage" title="No storage yet">
          VMs need storage for their disks. Add an NFS share, a LUN on a SAN, a directory, a volume
          group or a Ceph pool.
        </EmptyState>
      }
    />
  );
}
