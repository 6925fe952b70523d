// The remedies for a degraded host, as in `vmpool host recover` and `vmpool host accept-change`.

import type { HostCondition } from "../api/records";
import { showNotice } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import type { HostView } from "../model/view";

export const CHANGES_OFFERED_MAX = 10;

/** After confirmation, accept the cause of a network's condition. The dialog shows a refusal. */
export async function confirmChange(host: HostView, condition: HostCondition): Promise<void> {
  const title = `Accept change of ${condition.subject}`;
  const detail =
    `On ${host.name_label}, ${condition.text}. Accept this only if the bridge or its uplink was ` +
    "removed on purpose. VMs then start on a bridge without an uplink, although they can reach " +
    "only this host.";
  const run = () => call("host.accept_change", host.ref, condition.subject);
  if (await showDialog({ title, detail, confirmLabel: "Accept change", run }))
    showNotice(title, "Done. The condition ends within a minute.");
}

/** After confirmation, restart a host's libvirtd. The dialog shows a failure. */
export async function confirmHypervisorRestart({ ref, name_label: name }: HostView): Promise<void> {
  const title = `Restart libvirtd on ${name}`;
  const detail =
    "This ends the operations that are stuck on the host. Its VMs keep running, but migrations " +
    "and suspends in progress may fail. If an SR does not respond, repair the storage first.";
  const run = () => call("host.restart_hypervisor", ref);
  if (await showDialog({ title, detail, confirmLabel: "Restart libvirtd", run }))
    showNotice(title, "Done. If an operation is still stuck in a minute, fence the host.");
}

/** After confirmation, request the fencing of a host. The dialog shows a refusal. */
export async function confirmFence({ ref, name_label: name }: HostView): Promise<void> {
  const title = `Fence ${name}`;
  // If the pool does not respond, the fencing fails too, and the dialog shows that error.
  const quorum = await (
    call("pool.ha_compute_quorum_loss", 0, [ref]) as Promise<{ warning: string }>
  ).catch(() => ({ warning: "" }));
  const detail =
    "Fence the host only if restarting libvirtd has not helped. The fencing cannot be withdrawn. " +
    "Without a fence device, the host stops its protected VMs after the HA timeout. A fence " +
    `device switches ${name} off, with all its VMs and its master, if it has one. ${quorum.warning}`;
  const run = () => call("host.fence", ref);
  if (await showDialog({ title, detail, confirmLabel: "Fence", isDestructive: true, run }))
    showNotice(
      title,
      "The fencing has begun. If operations still wait after the HA timeout, power the machine " +
        "off and declare the host dead.",
    );
}
