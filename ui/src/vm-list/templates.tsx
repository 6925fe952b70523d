// The custom templates, which were converted from VMs.

import { pastRecords } from "../api/live";
import { isFullyLoaded, type Vm } from "../api/records";
import { isPermitted } from "../api/role";
import { reportFailure, runAndReport } from "../api/tasks";
import { RequirePermission } from "../require-permission";
import { exportVm } from "../vm/export";
import { confirmAndDelete } from "../vm/deletion";
import { chooseAndMigrate } from "../vm/migration";
import { formatBytes, hosts, memoryOf, templates } from "../model/view";
import { EmptyState } from "../card";
import { IconButton } from "../icon";
import { Table, type Column } from "../table";

const COLUMNS: Column<Vm>[] = [
  { label: "Name", value: (vm) => vm.name_label },
  { label: "Description", kind: "text", needs: "medium", value: (vm) => vm.name_description },
  { label: "Memory", kind: "numeric", value: memoryOf, cell: (vm) => formatBytes(memoryOf(vm)) },
];

export function Templates() {
  return (
    <Table
      label="Templates"
      rows={templates.value.filter((vm) => isFullyLoaded(vm) && !vm.is_default_template)}
      columns={COLUMNS}
      keyOf={(vm) => vm.ref}
      nameOf={(vm) => vm.name_label}
      actions={(vm) => <Actions template={vm} />}
      empty={
        <EmptyState icon="template" title="No custom templates">
          To create a template, shut down a VM and choose “Convert to template” from its menu.
        </EmptyState>
      }
    />
  );
}

function Actions({ template }: { template: Vm }) {
  const { ref, name_label: name } = template;
  const remove = () =>
    confirmAndDelete(
      ref,
      `Delete template ${name}`,
      "The template's disks are deleted too. VMs created from it are kept.",
    );

  return (
    <RequirePermission method="VM.set_is_a_template">
      <button
        type="button"
        disabled={!!pastRecords.value}
        aria-label={`Convert ${name} to VM`}
        onClick={() =>
          void runAndReport(`Convert ${name} to VM`, "VM.set_is_a_template", ref, false)
        }
      >
        Convert to VM
      </button>
      {hosts.value.length > 1 && isPermitted("VM.pool_migrate") && (
        <IconButton
          icon="host"
          label={`Migrate template ${name}`}
          disabled={!!pastRecords.value}
          onClick={() => void chooseAndMigrate(template)}
        />
      )}
      <IconButton
        icon="files"
        label={`Export template ${name}`}
        disabled={!!pastRecords.value}
        onClick={() => void exportVm(template)}
      />
      <IconButton
        icon="delete"
        class="danger"
        label={`Delete template ${name}`}
        disabled={!!pastRecords.value}
        onClick={() => void reportFailure(`Delete ${name}`, remove())}
      />
    </RequirePermission>
  );
}
