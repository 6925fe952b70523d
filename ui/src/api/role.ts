// The name and the permissions of the logged-in user. Each API method requires a role.

import type { Permission } from "./methods";
import { computed, signal } from "@preact/signals";
import { callInSession, permittedMethods, session } from "./xenapi";

export const userName = signal("");

session.subscribe((ref) => {
  if (!ref) return;
  void callInSession(ref, "session.get_auth_user_name", ref).then(
    (name) => (userName.value = name),
    () => (userName.value = ""),
  );
});

/** Return whether the user may call an API method. True until the permissions have been loaded. */
export const isPermitted = (method: Permission): boolean =>
  permittedMethods.value?.has(method.toLowerCase()) ?? true;

/** For each role, an API method that it may call and lower roles may not. */
const ROLE_MARKERS = {
  "pool-operator": "host.disable",
  "vm-power-admin": "VM.pool_migrate",
  "vm-admin": "VM.destroy",
  "vm-operator": "VM.start",
} as const;

/** The name of the user's role, inferred from the permitted API methods. */
export const role = computed(() =>
  permittedMethods.value
    ? (Object.entries(ROLE_MARKERS).find(([, method]) => isPermitted(method))?.[0] ?? "read-only")
    : "pool-admin",
);

/** Whether the user has a scoped role. Unscoped users may view the history, and may tag hosts if they may tag VMs. */
export const isScoped = computed(
  () =>
    !isPermitted("session.create_historical") ||
    isPermitted("VM.add_tags") !== isPermitted("host.add_tags"),
);

/** Return the message that the user's role forbids an API method, or "" if the method is permitted. */
export const permissionError = (method: Permission): string =>
  isPermitted(method)
    ? ""
    : `Your role (${role.value}${isScoped.value ? ", scoped" : ""}) does not allow this.`;
