// The pool's networks: which hosts have each, how many VMs use it, and a way to add one.

import { computed, useSignal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { followDevices, past, records } from "../api/live";
import type { Network, Pif, Ref } from "../api/records";
import { may, refusal } from "../api/role";
import { attempt, report, run, runTask, wholeOrGone } from "../api/tasks";
import { call, Failure, NULL_REF } from "../api/xenapi";
import { ask } from "../ask";
import { Choice, Field, Form, optionsOf, Select, type Option, type Values } from "../form";
import { Reach } from "../pool/reach";
import { isNamed, query } from "../pool/search";
import { byName, hosts, namesIn } from "../pool/view";
import { rename } from "../rename";

const NAMED_MAX = 3;

const pifsOf = (network: Network): Pif[] => network.PIFs.flatMap((ref) => records.pif.value.get(ref) ?? []);

/** The members of a bond have networks of their own, for XenAPI alone. */
const isForVms = (network: Network): boolean => {
  const pifs = pifsOf(network);
  return pifs.length === 0 || pifs.some((pif) => pif.bond_slave_of === NULL_REF);
};

const networks = (): Network[] => [...records.network.value.values()].filter(isForVms).sort(byName);

/** Those that can carry a VLAN. */
const carriers = (): Network[] => networks().filter((network) => pifsOf(network).some((pif) => pif.physical || pif.bond_master_of.length > 0));

const interfaces = computed(() => Map.groupBy(records.vif.value.values(), (vif) => vif.network));

export function NetworkGrid() {
  useEffect(followDevices, []);
  const found = networks().filter((network) => isNamed(network.name_label));
  return (
    <>
      <div class="hosts">{found.map((network) => <NetworkCard key={network.ref} network={network} />)}</div>
      {found.length === 0 && query.value && <p>Nothing is called that.</p>}
      {!past.value && may("network.create") && <NewNetwork />}
    </>
  );
}

function NetworkCard({ network }: { network: Network }) {
  const pifs = pifsOf(network);
  const tag = pifs.find((pif) => pif.VLAN >= 0)?.VLAN;
  const vms = new Set((interfaces.value.get(network.ref) ?? []).flatMap(({ VM }) => records.vm.value.get(VM) ?? []));
  const users = [...vms].filter((vm) => !vm.is_a_snapshot).sort(byName);
  const isOurs = pifs.every(isMade);
  return (
    <section class="card host" aria-label={`Network ${network.name_label}`}>
      <h2>
        {network.name_label}
        {tag !== undefined && <span class="badge">VLAN {tag}</span>}
        {pifs.some((pif) => pif.bond_master_of.length > 0) && <span class="badge">bond</span>}
      </h2>
      {pifs.length > 0 ? (
        <Reach having={new Set(pifs.filter((pif) => pif.currently_attached).map((pif) => pif.host))} isForAll of={network} />
      ) : (
        <p class="detail">Between VMs of one host</p>
      )}
      <TryAgain network={network} pifs={pifs} />
      <p>{users.length ? `Used by ${namesIn(users, NAMED_MAX)}` : "No VM uses it"}</p>
      <div class="actions">
        <button
          disabled={!!past.value || !may("network.set_name_label")}
          aria-label={`Rename the network ${network.name_label}`}
          onClick={() => void rename("network", network)}
        >
          Rename
        </button>
        <button
          disabled={!!past.value || !isOurs || vms.size > 0 || !may("network.destroy")}
          title={refusal("network.destroy") || (isOurs ? (vms.size > 0 ? "VMs or their snapshots use it." : "") : "It belongs to the machines themselves.")}
          aria-label={`Delete the network ${network.name_label}`}
          onClick={() => attempt(`Delete ${network.name_label}`, remove(network, pifs))}
        >
          Delete
        </button>
      </div>
    </section>
  );
}

/** What the pool makes by a tag or a bond on each host: not what the machines have by themselves. */
const isMade = (pif: Pif): boolean => pif.VLAN_master_of !== NULL_REF || pif.bond_master_of.length > 0;

/** For hosts that could not connect the network, once what kept them from it is put right. */
function TryAgain({ network, pifs }: { network: Network; pifs: Pif[] }) {
  const failed = pifs.filter((pif) => isMade(pif) && !pif.currently_attached);
  const lacking = hosts.value.flatMap((host) => (host.live ? failed.filter((pif) => pif.host === host.ref).map((pif) => ({ host, pif })) : []));
  if (lacking.length === 0) return null;
  return (
    <div class="actions">
      {lacking.map(({ host, pif }) => (
        <button
          key={pif.ref}
          disabled={!!past.value || !may("PIF.plug")}
          title={refusal("PIF.plug")}
          onClick={() => void run(`Connect ${host.name_label} to ${network.name_label}`, "PIF.plug", pif.ref)}
        >
          Try again on {host.name_label}
        </button>
      ))}
    </div>
  );
}

async function remove(network: Network, pifs: Pif[]): Promise<void> {
  const detail = "No VM and no snapshot has an interface there: all VMs go on as they are.";
  if (!(await ask({ title: `Delete the network ${network.name_label}?`, detail, verb: "Delete", isHarsh: true }))) return;
  const members: Ref[] = [];
  for (const pif of pifs) {
    if (pif.VLAN_master_of !== NULL_REF) await runTask("VLAN.destroy", pif.VLAN_master_of);
    for (const bond of pif.bond_master_of) {
      members.push(...(await call<Ref[]>("Bond.get_slaves", bond)));
      await runTask("Bond.destroy", bond);
    }
  }
  await runTask("network.destroy", network.ref);
  await forgetMembers(members);
}

/** Forget the interfaces of a bond that is gone: they, and networks of their own, are there only because it needed such. */
async function forgetMembers(members: Ref[]): Promise<void> {
  const theirs = new Set(await Promise.all(members.map((pif) => call<Ref>("PIF.get_network", pif))));
  for (const pif of members) await runTask("PIF.forget", pif);
  for (const network of theirs) if ((await call<Ref[]>("network.get_PIFs", network)).length === 0) await runTask("network.destroy", network);
}

interface Wanted {
  name: string;
  /** With a VLAN: its tag, and the network whose interfaces carry it. */
  tag: string;
  carrier: Ref;
  /** With a bond: the names of its interfaces, and whether the switch knows of it. */
  bond: string;
  lacp: boolean;
}

/** Create a network; without a tag and a bond it is one between the VMs of a host. */
async function createNetwork({ name, tag, carrier, bond, lacp }: Wanted): Promise<void> {
  const network = await runTask("network.create", { name_label: name, name_description: "", MTU: 1500, other_config: {} });
  await wholeOrGone(() => runTask("network.destroy", network), async () => {
    if (tag) await runTask("pool.create_VLAN_from_PIF", pifsOf(records.network.value.get(carrier)!)[0]!.ref, network, Number(tag));
    else if (bond) await runTask("Bond.create", network, await freePifs(bond.split(/[\s,]+/).filter(Boolean)), "", lacp ? "lacp" : "active-backup", {});
  });
}

/** PIFs of interfaces that no bridge uses, on a host that has all of them. */
async function freePifs(names: string[]): Promise<Ref[]> {
  let missing: unknown;
  for (const host of hosts.value) {
    try {
      const pifs = [];
      for (const name of names) pifs.push(await runTask("PIF.introduce", host.ref, "", name, true));
      return pifs;
    } catch (error) {
      if (!(error instanceof Failure && error.code === "MAC_DOES_NOT_EXIST")) throw error;
      missing = error;
    }
  }
  throw missing;
}

/** What a new network connects: each kind is told something else. */
const KINDS = { vlan: "VLAN", bond: "bond", host: "within a host" };

function NewNetwork() {
  const chosen = useSignal("");
  const kind = chosen.value || (carriers().length > 0 ? "vlan" : "host");
  const kinds = Object.entries(KINDS).map(([value, label]): Option => [value, label, value === "vlan" && carriers().length === 0]);

  function submit(values: Values, form: HTMLFormElement) {
    const name = values.text("name");
    const wanted = { name, tag: values.text("tag"), carrier: values.text("carrier"), bond: values.text("bond"), lacp: values.has("lacp") };
    createNetwork(wanted).then(() => (form.reset(), (chosen.value = "")), (error) => report(`Add ${name}`, error));
  }

  return (
    <Form class="card fields new" aria-label="Add a network" onSend={submit}>
      <Field label="New network" name="name" required placeholder="Name" />
      <Select label="Kind" value={kind} options={kinds} onChoose={(value) => (chosen.value = value)} />
      {kind === "vlan" && (
        <>
          <Field label="VLAN number" type="number" name="tag" min="0" max="4094" required />
          {carriers().length > 1 ? (
            <Select label="Carried by" name="carrier" options={optionsOf(carriers())} />
          ) : (
            <input type="hidden" name="carrier" value={carriers()[0]?.ref} />
          )}
        </>
      )}
      {kind === "bond" && (
        <>
          <Field label="Free interfaces" name="bond" required placeholder="eth1, eth2" />
          <Choice name="lacp">The switch has it, too (LACP)</Choice>
        </>
      )}
      <button>Add</button>
    </Form>
  );
}
