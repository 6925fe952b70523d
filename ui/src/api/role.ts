// What whoever has signed in may do: each of the pool's messages needs a role.

import { computed, signal } from "@preact/signals";
import { callAs, session } from "./xenapi";

/** The messages that are allowed, in lower case; null while all are, as for pool-admins. */
const permitted = signal<ReadonlySet<string> | null>(null);

session.subscribe((ref) => {
  if (!ref) return;
  void callAs<string[]>(ref, "session.get_rbac_permissions", ref).then(
    (names) => (permitted.value = names.length > 0 ? new Set(names) : null),
    () => undefined, // the session has ended, and the next one will tell
  );
});

export const may = (message: string): boolean => permitted.value?.has(message.toLowerCase()) ?? true;

/** What each role may do that those below it may not. */
const SIGNS = { "pool-operator": "host.disable", "vm-power-admin": "VM.pool_migrate", "vm-admin": "VM.destroy", "vm-operator": "VM.start" };

export const role = computed(() =>
  permitted.value ? (Object.entries(SIGNS).find(([, message]) => may(message))?.[0] ?? "read-only") : "pool-admin",
);

/** Whether the role counts for some VMs only: all others may look back, and give tags to hosts if they may to VMs. */
export const isScoped = computed(() => !may("session.look_back") || may("VM.add_tags") !== may("host.add_tags"));

export const refusal = (message: string): string =>
  may(message) ? "" : `Your role, ${role.value}${isScoped.value ? " for some VMs" : ""}, does not allow this.`;
