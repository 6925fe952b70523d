// The PCI tab of a host: its devices with their release and group, and the pool's device groups.

import { useSignal } from "@preact/signals";
import { pastRecords } from "../api/live";
import { reportFailure, runTask } from "../api/tasks";
import { call, NULL_REF } from "../api/xenapi";
import { Boundary } from "../boundary";
import { showDialog } from "../dialog";
import { Checkbox, EditForm, Field, optionsOf, Select } from "../form";
import { FormDialog } from "../form-dialog";
import { formatCount, nameOf, pluralize, type HostView } from "../model/view";
import { RequirePermission } from "../require-permission";
import { Badge } from "../severity";
import { clip } from "../untrusted";
import {
  cardsOf,
  describeObstacle,
  fetchDevices,
  fetchGroups,
  isOffered,
  modelOf,
  refreshAfter,
  usePciQuery,
  type Pci,
  type PciGroup,
} from "./pci-records";
import { spelled } from "../spellings";

/** The groups of a large pool may have thousands of virtual functions. */
const GROUPS_POLL_INTERVAL_MS = 30_000;

type Card = [Pci, ...Pci[]];

export const PciTab = ({ host }: { host: HostView }) =>
  pastRecords.value ? <p>The history does not show PCI devices.</p> : <Devices host={host} />;

async function fetchGroupsWithMembers() {
  const groups = await fetchGroups();
  const members = await fetchDevices(groups.flatMap((group) => group.PCIs));
  return { groups, members: Map.groupBy(members, (pci) => pci.PCI_group) };
}

function Devices({ host }: { host: HostView }) {
  const devices = usePciQuery(host.ref, () => call("host.get_PCIs", host.ref).then(fetchDevices));
  const found = usePciQuery(NULL_REF, fetchGroupsWithMembers, GROUPS_POLL_INTERVAL_MS);
  const showsAll = useSignal(false);
  if (!devices || !found) return null;
  const { groups, members } = found;
  const isSystem = (pci: Pci) => pci.obstacle === "system_device";
  const cards = cardsOf(devices.filter((pci) => showsAll.value || !isSystem(pci)));
  cards.sort(([a], [b]) => Number(!!a.obstacle) - Number(!!b.obstacle));
  return (
    <>
      <div class="section-heading">
        <h3>PCI devices</h3>
        {devices.some(isSystem) && (
          <Checkbox onChange={(event) => (showsAll.value = event.currentTarget.checked)}>
            Show system devices
          </Checkbox>
        )}
      </div>
      <ul class="devices boxed">
        {cards.map((card) => (
          <Boundary key={card[0].ref} as="li">
            <Device card={card} groups={groups} />
          </Boundary>
        ))}
        {cards.length === 0 && (
          <li>
            <span class="detail">No PCI devices</span>
          </li>
        )}
      </ul>
      <div class="section-heading">
        <h3>Device groups of the pool</h3>
        <AddGroup />
      </div>
      <ul class="devices boxed">
        {groups.map((group) => (
          <Boundary key={group.ref} as="li">
            <Group group={group} cards={cardsOf(members.get(group.ref) ?? [])} />
          </Boundary>
        ))}
        {groups.length === 0 && (
          <li>
            <span class="detail">
              No groups. A VM that requests a group starts on any host with a free device of it.
            </span>
          </li>
        )}
      </ul>
    </>
  );
}

function State({ card }: { card: Card }) {
  const [{ is_present, obstacle, attached_VMs: vms }] = card;
  if (!is_present) return <Badge tone="warning">missing</Badge>;
  if (vms[0]) return <Badge tone="info">used by {clip(nameOf(vms[0]) || "a VM")}</Badge>;
  if (obstacle) return <Badge>unavailable</Badge>;
  return card.every(isOffered) ? <Badge tone="good">released</Badge> : <Badge>not released</Badge>;
}

function Device({ card, groups }: { card: Card; groups: PciGroup[] }) {
  const [pci, ...others] = card;
  const group = groups.find(({ ref }) => ref === pci.PCI_group);
  const cause = pci.obstacle_address && pci.obstacle_address !== pci.pci_id && pci.obstacle_address;
  const facts = [
    pci.pci_id,
    pci.driver_name,
    pci.iommu_group >= 0 && `IOMMU group ${pci.iommu_group}`,
    pci.physical_function_id && `virtual function of ${pci.physical_function_id}`,
    group && `in ${group.name_label}`,
  ];
  return (
    <li aria-label={`PCI device ${pci.pci_id}`}>
      <div>
        <strong>{clip(modelOf(pci))}</strong> <State card={card} />
        <div class="detail">{clip(facts.filter(Boolean).join(" · "))}</div>
        {others.length > 0 && (
          <div class="detail">
            With {clip(others.map((each) => `${each.pci_id} (${modelOf(each)})`).join(", "))}
          </div>
        )}
        {pci.obstacle && (
          <div class="detail">
            {cause && `${cause}: `}
            {clip(describeObstacle(pci.obstacle, pci.obstacle_user))}
          </div>
        )}
      </div>
      <div class="actions">
        {(group || (pci.passthrough_enabled && groups.length > 0)) && (
          <ChooseGroup pci={pci} groups={groups} />
        )}
        <Release card={card} />
      </div>
    </li>
  );
}

/** The button that releases a card for guests, or that withdraws its release. */
function Release({ card }: { card: Card }) {
  const [pci] = card;

  async function release() {
    const detail =
      `A VM can then take ${card.map((each) => each.pci_id).join(", ")} from the host. ` +
      "Its guest has all data on the device. The traffic of a NIC bypasses the frame filter.";
    await showDialog({
      title: `Release ${clip(modelOf(pci))}`,
      detail,
      confirmLabel: "Release",
      run: () => refreshAfter(call("PCI.disable_dom0_access", pci.ref)),
    });
  }

  const isUsable = pci.is_present && !pci.obstacle;
  const canRelease = isUsable && !card.every(isOffered);
  if (!canRelease && !card.some((each) => each.passthrough_enabled)) return null;
  const label = canRelease ? "Release…" : pci.is_present ? "Reclaim" : "Forget";
  const reclaim = () =>
    reportFailure(`${label} ${pci.pci_id}`, refreshAfter(call("PCI.enable_dom0_access", pci.ref)));
  return (
    <RequirePermission method="PCI.disable_dom0_access">
      <button type="button" onClick={canRelease ? release : reclaim}>
        {label}
      </button>
    </RequirePermission>
  );
}

function ChooseGroup({ pci, groups }: { pci: Pci; groups: PciGroup[] }) {
  return (
    <FormDialog label="Group" title={`Group of ${pci.pci_id}`} method="PCI.set_PCI_group">
      {(close) => (
        <EditForm
          kind="pci-group"
          label="Group"
          save={(values) => refreshAfter(call("PCI.set_PCI_group", pci.ref, values.text("group")))}
          onDone={close}
        >
          <Select
            label="Device group"
            name="group"
            initial={pci.PCI_group}
            options={[[NULL_REF, "No group"], ...optionsOf(groups)]}
          />
        </EditForm>
      )}
    </FormDialog>
  );
}

function AddGroup() {
  const create = (name: string) => refreshAfter(runTask("PCI_group.create", { name_label: name }));
  return (
    <FormDialog label="Add group" icon="add" method="PCI_group.create">
      {(close) => (
        <EditForm
          kind="add-pci-group"
          label="Add group"
          saveLabel="Add"
          save={(values) => create(values.text("name"))}
          onDone={close}
        >
          <Field label="Name" name="name" {...spelled("name")} required />
        </EditForm>
      )}
    </FormDialog>
  );
}

function Group({ group, cards }: { group: PciGroup; cards: Card[] }) {
  const name = clip(group.name_label);
  const free = cards.filter((card) => card.every((pci) => isOffered(pci) && !pci.attached_VMs[0]));
  const hosts = new Set(cards.map(([pci]) => pci.host));
  const remove = () =>
    showDialog({
      title: `Delete group ${name}`,
      detail: "Its devices stay released.",
      confirmLabel: "Delete",
      isDestructive: true,
      run: () => refreshAfter(runTask("PCI_group.destroy", group.ref)),
    });
  return (
    <li aria-label={`Device group ${name}`}>
      <div>
        <strong>{name}</strong>
        <div class="detail">
          {pluralize(cards.length, "device")} on {pluralize(hosts.size, "host")},{" "}
          {formatCount(free.length)} free
        </div>
      </div>
      <div class="actions">
        <RequirePermission method="PCI_group.destroy">
          <button type="button" aria-label={`Delete group ${name}`} onClick={remove}>
            Delete
          </button>
        </RequirePermission>
      </div>
    </li>
  );
}
