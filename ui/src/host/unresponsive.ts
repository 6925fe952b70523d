// The status of unresponsive hosts. The leader computes the time until a failover, so the browser's clock does not matter.

import { computed, effect, signal } from "@preact/signals";
import { pastRecords, currentRecords } from "../api/live";
import type { Ref } from "../api/records";
import { call } from "../api/xenapi";
import { unavailabilityReason, type HostView } from "../model/view";
import { lookUp } from "../untrusted";

const POLL_INTERVAL_MS = 1_000;

/** `state` is "unresponsive" or "recovering". `text` also has the countdown to a failover, and is only displayed. */
type HostStatus = {
  state: string;
  text: string;
};

const statuses = signal<Record<Ref, HostStatus>>({});
const hasUnresponsiveHost = computed(() =>
  [...currentRecords.host.value.values()].some((host) => host.is_unresponsive),
);

effect(() => {
  if (!hasUnresponsiveHost.value) return;
  let isActive = true;
  let timer: ReturnType<typeof setTimeout> | undefined;
  async function poll() {
    // Without a response the countdown is unknown, and is not shown.
    const result = await (
      call("host.get_unresponsive_hosts") as Promise<Record<Ref, HostStatus>>
    ).catch(() => ({}));
    if (!isActive) return;
    statuses.value = result;
    timer = setTimeout(poll, POLL_INTERVAL_MS);
  }
  timer = setTimeout(poll);
  return () => {
    isActive = false;
    clearTimeout(timer);
    statuses.value = {};
  };
});

/**
 * Return why a host is not live or is unresponsive, such as "rebooting" or "unresponsive, failover
 * in 42 s". Returns "" for any other host, even a disabled one. The countdown is omitted while the
 * history is shown.
 */
export function statusOf(host: HostView): string {
  if (!host.live || (host.is_unresponsive && host.pending_power_action))
    return unavailabilityReason(host);
  return host.is_unresponsive
    ? (!pastRecords.value && lookUp(statuses.value, host.ref)?.text) || "unresponsive"
    : "";
}

/** A value that changes whenever a status changes in more than its countdown. */
export const statusesKey = computed(() =>
  Object.entries(statuses.value)
    .map(([ref, status]) => ref + status.state)
    .join(),
);
