// The PCI devices on a VM's Devices tab: those that its settings request, and those that its guest has.

import { Changes } from "../api/changes";
import type { Records, Ref, Vm } from "../api/records";
import { reportFailure } from "../api/tasks";
import { Boundary } from "../boundary";
import { showDialog } from "../dialog";
import { EditForm, Select, type Option } from "../form";
import { FormDialog } from "../form-dialog";
import {
  cardsOf,
  fetchDevices,
  fetchGroups,
  fetchRecords,
  isOffered,
  modelOf,
  refreshAfter,
  usePciQuery,
  type Pci,
  type PciGroup,
} from "../host/pci-records";
import { formatNames, nameOf } from "../model/view";
import { RequirePermission } from "../require-permission";
import { Badge } from "../severity";
import { clip, lookUp } from "../untrusted";
import { useQuery } from "../use-query";

const GROUPS_KEY = "pci-groups";
const ADDRESSES_KEY = "pci";
const OFFERED_ADDRESSES_MAX = 500;

type Settings = Pick<Records["VM"], "PCI_bus" | "other_config" | "attached_PCIs">;

/** A requested device: `value` is an address, or the UUID of a group. */
interface Request {
  kind: "address" | "group";
  value: string;
}

async function fetchSettings(vm: Ref): Promise<Settings> {
  const [settings] = await fetchRecords("VM", ["PCI_bus", "other_config", "attached_PCIs"], [vm]);
  return settings ?? { PCI_bus: "", other_config: {}, attached_PCIs: [] };
}

const split = (text = "") => text.split(",").flatMap((entry) => entry.trim() || []);

/** Return the full form of an address. Xen Orchestra puts "0/" before it. */
function fullAddress(entry: string): string {
  const address = entry.replace(/^\d+\//, "").toLowerCase();
  return address.split(":").length === 2 ? `0000:${address}` : address;
}

function requestsOf({ PCI_bus, other_config: config }: Settings): Request[] {
  const addresses = [...split(PCI_bus), ...split(lookUp(config, ADDRESSES_KEY))].map(fullAddress);
  return [
    ...[...new Set(addresses)].map((value): Request => ({ kind: "address", value })),
    ...split(lookUp(config, GROUPS_KEY)).map((value): Request => ({ kind: "group", value })),
  ];
}

/** Edit the lists of requested devices. Each function returns the new entries of a list. */
async function editRequests(
  vm: Ref,
  edits: Partial<Record<"bus" | "addresses" | "groups", (entries: string[]) => string[]>>,
): Promise<void> {
  const [{ PCI_bus: bus, other_config: config }, changes] = [
    await fetchSettings(vm),
    new Changes(),
  ];
  if (edits.bus) changes.set("VM", vm, "PCI_bus", bus, edits.bus(split(bus)).join());
  for (const [key, edit] of [
    [ADDRESSES_KEY, edits.addresses],
    [GROUPS_KEY, edits.groups],
  ] as const) {
    const shown = lookUp(config, key);
    if (edit) changes.setKey("VM", vm, `other_config:${key}`, shown, edit(split(shown)).join());
  }
  await changes.apply();
}

const addRequest = (vm: Ref, { kind, value }: Request) =>
  editRequests(
    vm,
    kind === "group"
      ? { groups: (groups) => [...groups, value] }
      : { bus: (addresses) => [...new Set([...addresses, value])] },
  );

function removeRequest(vm: Ref, { kind, value }: Request): Promise<void> {
  const others = (entries: string[]) => entries.filter((entry) => fullAddress(entry) !== value);
  return editRequests(
    vm,
    kind === "group"
      ? { groups: (groups) => groups.filter((_, index) => index !== groups.indexOf(value)) }
      : { bus: others, addresses: others },
  );
}

/** Return a row for each request, with the card that satisfies it, and for each card that is no longer requested. */
async function fetchRows(vm: Ref): Promise<{ request?: Request; name: string; card?: Pci[] }[]> {
  const settings = await fetchSettings(vm);
  const requests = requestsOf(settings);
  const groups: PciGroup[] = requests.some(({ kind }) => kind === "group")
    ? await fetchGroups()
    : [];
  const cards = cardsOf(await fetchDevices(settings.attached_PCIs));
  const unclaimed = new Set(cards);
  const rows = requests.map((request) => {
    const group = groups.find(({ uuid }) => uuid === request.value);
    // Two addresses may name functions of the same card.
    const card = group
      ? [...unclaimed].find(([pci]) => pci.PCI_group === group.ref)
      : cards.find((each) => each.some((pci) => pci.pci_id === request.value));
    if (card) unclaimed.delete(card);
    return { request, card, name: group ? `Device of ${group.name_label}` : request.value };
  });
  return [...rows, ...[...unclaimed].map((card) => ({ card, name: card[0].pci_id }))];
}

export function PciDevices({ vm }: { vm: Vm }) {
  const rows = usePciQuery(vm.ref, () => fetchRows(vm.ref));
  const hasGuest = vm.power_state === "Running" || vm.power_state === "Paused";

  async function remove(request: Request, name: string) {
    const title = `Remove ${name}`;
    const detail = `From its next start, ${vm.name_label} no longer has this PCI device, and other VMs can take it.`;
    if (await showDialog({ title, detail, confirmLabel: "Remove", isDestructive: true }))
      await reportFailure(title, refreshAfter(removeRequest(vm.ref, request)));
  }

  return (
    <>
      <div class="section-heading">
        <h3>PCI devices</h3>
        <FormDialog label="Add PCI device" icon="add" method="VM.set_PCI_bus">
          {(close) => <NewDevice vm={vm} close={close} />}
        </FormDialog>
      </div>
      <ul class="devices boxed">
        {rows?.map(({ request, name, card }, index) => (
          <Boundary key={`${index} ${name}`} as="li">
            <li>
              <div>
                <strong>{clip(name)}</strong>{" "}
                {hasGuest && !card && <Badge tone="warning">attached at next start</Badge>}
                {!request && <Badge tone="warning">removed at next start</Badge>}
                {card?.map((pci) => (
                  <div key={pci.ref} class="detail">
                    {clip(`${pci.pci_id} · ${modelOf(pci)}`)}
                  </div>
                ))}
              </div>
              {request && (
                <div class="actions">
                  <RequirePermission method="VM.set_PCI_bus">
                    <button
                      type="button"
                      aria-label={`Remove ${clip(name)}`}
                      onClick={() => remove(request, clip(name))}
                    >
                      Remove
                    </button>
                  </RequirePermission>
                </div>
              )}
            </li>
          </Boundary>
        ))}
        {rows?.length === 0 && (
          <li>
            <span class="detail">No PCI devices</span>
          </li>
        )}
      </ul>
    </>
  );
}

/** Return an option for each group, and for each released address. An address names no host, so it lists them all. */
async function fetchOptions(): Promise<Option[]> {
  const [groups, devices] = await Promise.all([fetchGroups(), fetchDevices()]);
  const released = cardsOf(devices.filter(isOffered)).map(([pci]) => pci);
  const byAddress = [...Map.groupBy(released, (pci) => pci.pci_id)].slice(0, OFFERED_ADDRESSES_MAX);
  return [
    ...groups.map(
      ({ uuid, name_label }): Option => [`group ${uuid}`, `Any of ${clip(name_label)}`],
    ),
    ...byAddress.map(([address, found]): Option => {
      const hosts = formatNames(found.map(({ host }) => ({ name_label: nameOf(host) })));
      const models = [...new Set(found.map(modelOf))].join(" or ");
      return [`address ${address}`, clip(`${address}: ${models} (${hosts})`)];
    }),
  ];
}

function NewDevice({ vm, close }: { vm: Vm; close: () => void }) {
  const options = useQuery(fetchOptions, []);
  const add = (choice: string) => {
    const [kind, value] = choice.split(" ") as [Request["kind"], string];
    return refreshAfter(addRequest(vm.ref, { kind, value }));
  };
  return (
    <EditForm
      kind="vm-pci"
      label="Add PCI device"
      saveLabel="Add"
      save={(values) => add(values.text("device"))}
      onDone={close}
    >
      <Select label="Device" name="device" isWide required options={options ?? []} />
      <p class="detail">
        {options?.length === 0
          ? "No device is released. Release one on the PCI tab of its host."
          : "The VM gets the device at its next start, and then cannot migrate or be suspended. " +
            "With an address, the VM stays on the host of that start."}
      </p>
    </EditForm>
  );
}
