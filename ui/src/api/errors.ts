// Says in plain words what went wrong, and what can be done.

import { Failure, Unreachable } from "./xenapi";
import { formatBytes, nameOf } from "../pool/view";

// {n} is the error's n-th parameter, a reference shown as its name; {n:size} is bytes.
const TEXTS: Record<string, string> = {
  BACKUP_FAILED: "{0}.",
  CANNOT_CONTACT_HOST: "{0} does not respond.",
  CANNOT_EVACUATE_HOST: "Not all VMs can leave it: {0}.",
  DEFAULT_SR_NOT_FOUND: "The pool has no storage for new disks yet. Add some: Storage, above.",
  DEVICE_DETACH_TIMEOUT: "The guest does not release it. It is removed when the VM stops.",
  FEATURE_RESTRICTED: "No host can do this ({0}). For TPMs, hosts need the package swtpm-tools.",
  HANDLE_INVALID: "It no longer exists.",
  HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN: "After that, protected VMs could not all start again if a host fails.",
  HOST_DISABLED: "{0} takes no new VMs. Choose another host, or enable it.",
  HOST_IS_SLAVE: "This master no longer leads the pool.",
  HOST_NOT_ENOUGH_FREE_MEMORY: "The host has {1:size} of memory left, and this needs {0:size}.",
  HOST_NOT_LIVE: "That host is not available.",
  HOST_OFFLINE: "{0} is not available.",
  HOST_STILL_BOOTING: "The pool has no leader at the moment. Try again in a few seconds.",
  IMPORT_ERROR: "It is refused: {0}.",
  INTERNAL_ERROR: "The pool has made a mistake: {0}. Its log says more; please report it.",
  INVALID_VALUE: "{0} cannot be {1}.",
  MAC_DOES_NOT_EXIST: "No host has free interfaces of these names.",
  MEMORY_CONSTRAINT_VIOLATION: "That is less memory than any guest needs.",
  NO_HOSTS_AVAILABLE: "No host can run this VM: it needs an enabled one with enough free memory.",
  OPERATION_BLOCKED: "This is blocked for the VM: {1}",
  OPERATION_NOT_ALLOWED: "This is not possible now: {0}",
  OTHER_OPERATION_IN_PROGRESS: "{1} is busy. Wait until that has ended.",
  PIF_BOND_NEEDS_MORE_MEMBERS: "A bond needs two interfaces or more.",
  PIF_CONFIGURATION_ERROR: "The host cannot connect it: {1}.",
  PIF_VLAN_EXISTS: "There is a network with this VLAN already.",
  RBAC_PERMISSION_DENIED: "Your role does not allow this.",
  SESSION_AUTHENTICATION_FAILED: "The name or the password is wrong.",
  SR_BACKEND_FAILURE: "The storage failed: {2}",
  SR_FULL: "This needs {0:size}, and the storage has {1:size} above its reserve. Free some space.",
  SR_HAS_NO_PBDS: "No host that is available reaches {0}.",
  SR_SUSPEND_SPACE_INSUFFICIENT: "The memory needs {1:size}, and the storage has {2:size} above its reserve. Free some space.",
  SUBJECT_ALREADY_EXISTS: "There is a user, group or token with this name already.",
  SR_UUID_EXISTS: "The pool has this storage already.",
  TASK_CANCELLED: "It was cancelled.",
  VDI_IN_USE: "{0} is in use by a guest. Shut that down first.",
  VM_BAD_POWER_STATE: "{0} is {2}, and this needs it to be {1}.",
  VM_HAS_NO_SUSPEND_VDI: "Its saved memory cannot be read from that host. Resume it where it was suspended.",
  VM_INCOMPATIBLE_WITH_THIS_HOST: "{0} cannot run on {1}: {2}.",
  VM_IS_PROTECTED: "High availability is starting {0} again. To stop that, edit the VM and end its protection.",
  VM_LACKS_FEATURE: "The guest does not support this. Power off and reset work without its help.",
  VM_MIGRATE_FAILED: "{0} was not migrated: {3}.",
  VM_REQUIRES_NETWORK: "The host is not connected to {1}, a network of {0}.",
  VM_REQUIRES_SR: "The host cannot reach {1}, where {0} has a disk.",
  VM_SHUTDOWN_TIMEOUT: "{0} did not shut down within {1} seconds. Power off does not wait for the guest.",
};

const WRONG_PASSWORD = "wrong user or password";

export function explain(error: unknown): string {
  if (error instanceof Unreachable) return "The pool does not answer. It is not known whether this was done.";
  if (error instanceof Failure && error.code === "SESSION_AUTHENTICATION_FAILED" && error.parameters[1] !== WRONG_PASSWORD) {
    return `Authentication failed: ${error.parameters[1]}.`;
  }
  if (error instanceof Failure) return explainCode(error.code, error.parameters);
  throw error;
}

export function explainCode(code: string, parameters: string[]): string {
  const readable = parameters.map((parameter) => nameOf(parameter) || parameter);
  const text = TEXTS[code];
  if (!text) return [code.toLowerCase().replaceAll("_", " "), ...readable].join(": ");
  return text.replace(/\{(\d)(:size)?\}/g, (_, index, isSize) => {
    const value = readable[Number(index)] ?? "?";
    return isSize && value !== "?" ? formatBytes(Number(value)) : value;
  }).replace(/\.\.$/, "."); // some reasons are sentences already
}
