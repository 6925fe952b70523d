// Converts XenAPI errors to messages that say what failed and what to do next.

import { FIELD_LABELS } from "./generated/labels";
import { records } from "./live";
import { ApiError, loginRefusalOf, NULL_REF, UnreachableError } from "./xenapi";
import { formatBytes, nameOf } from "../model/view";
import { lookUp } from "../untrusted";

// {n} is the error's n-th parameter; a reference is replaced by the object's name. {n:size} formats a number of bytes,
// {n:field} names a field, and {n:value} shows its value.
const ERROR_MESSAGES: Record<string, string> = {
  BACKUP_FAILED: "{0}.",
  CANNOT_CONTACT_HOST: "Host {0} is not responding.",
  CANNOT_EVACUATE_HOST: "The host cannot be evacuated: {0}.",
  CONCURRENT_CHANGE:
    "Nothing was saved, because {1:field} has changed since you opened this form. Close it, and open it again.",
  DEFAULT_SR_NOT_FOUND:
    "The pool has no default storage for new disks. Add storage in the Storage view.",
  DEVICE_DETACH_TIMEOUT:
    "The guest did not release the device. It will be removed when the VM stops.",
  FEATURE_RESTRICTED:
    "No host supports this feature ({0}). A TPM requires the swtpm-tools package on the host.",
  HANDLE_INVALID: "The object no longer exists.",
  HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED:
    "A protected VM requires {0} on another host. Choose another network, or disable its protection first.",
  HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED:
    "A protected VM requires {0} on another host. Choose shared storage, or disable its protection first.",
  HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN:
    "This operation would leave too little capacity to restart all protected VMs after a host failure.",
  HOST_CANNOT_ATTACH_NETWORK:
    "{2}. Give the host its own address on that network, or choose another network.",
  HOST_DISABLED: "Host {0} is disabled. Enable it or choose another host.",
  HOST_IS_SLAVE: "This master is no longer the leader.",
  HOST_NOT_ENOUGH_FREE_MEMORY:
    "Not enough memory: {0:size} is required, but the host has only {1:size} free.",
  HOST_NOT_LIVE: "The host is not available.",
  HOST_OFFLINE: "Host {0} is not available.",
  HOST_STILL_BOOTING: "The pool has no leader at the moment. Try again in a few seconds.",
  IMPORT_ERROR: "The import was rejected: {0}.",
  INTERNAL_ERROR:
    "Internal error: {0}. See the master's service log for details, and please report this bug.",
  INVALID_VALUE: "Invalid value for {0:field}: {1:value}.",
  MAC_DOES_NOT_EXIST: "No host has unused network interfaces with these names.",
  MEMORY_CONSTRAINT_VIOLATION: "The memory size is below the minimum for a guest.",
  MESSAGE_METHOD_UNKNOWN: "The leader does not support this operation. Finish the update first.",
  NETWORK_CONTAINS_VIF: "The network is used by VMs or snapshots.",
  NO_HOSTS_AVAILABLE:
    "No host can run this VM. It requires an enabled host with enough free memory.",
  OPERATION_BLOCKED: "This operation is blocked for {0}: {1}",
  OPERATION_NOT_ALLOWED: "Operation not allowed: {0}",
  OTHER_OPERATION_IN_PROGRESS: "Another operation is in progress on {1}. Wait for it to finish.",
  PIF_BOND_NEEDS_MORE_MEMBERS: "A bond requires at least two interfaces.",
  PIF_CONFIGURATION_ERROR: "The host cannot connect the network: {1}.",
  PIF_VLAN_EXISTS: "A network with this VLAN ID already exists.",
  POOL_AUTH_ENABLE_FAILED: "The LDAP directory cannot be used: {1}.",
  RBAC_PERMISSION_DENIED: "Your role does not allow this.",
  SESSION_AUTHENTICATION_FAILED: "Incorrect user name or password.",
  SR_BACKEND_FAILURE: "Storage error: {2}",
  SR_FULL:
    "Not enough storage space: {0:size} is required, but only {1:size} is available above the reserve. Free up space.",
  SR_HAS_NO_PBDS: "No available host is connected to {0}.",
  SR_SUSPEND_SPACE_INSUFFICIENT:
    "Not enough storage space to save the memory: {1:size} is required, but only {2:size} is " +
    "available above the reserve. Free up space.",
  SUBJECT_ALREADY_EXISTS: "A user, group or token with this name already exists.",
  SR_UUID_EXISTS: "This storage is already part of the pool.",
  TASK_CANCELLED: "The task was cancelled.",
  VALIDATION_ABORTED: "The validation was aborted: {0}.",
  VALUE_NOT_SUPPORTED: "Unsupported value for {0:field} ({1:value}): {2}.",
  VBD_CDS_MUST_BE_READONLY: "A CD drive must be read-only.",
  VBD_IS_EMPTY: "The drive is empty.",
  VBD_NOT_EMPTY: "The drive already contains a CD. Eject it first.",
  VBD_NOT_REMOVABLE_MEDIA: "Only a CD drive has removable media.",
  VBD_NOT_UNPLUGGABLE: "This disk cannot be detached while the VM runs. Shut down the VM first.",
  REQUEST_TOO_LARGE: "The request is too large, and nothing was changed. Shorten the longest text.",
  VDI_IO_ERROR: "A disk transfer has failed: {0}. Check the host and its storage, and try again.",
  VDI_TOO_SMALL: "Disk {0} must have at least {1:size}.",
  VDI_IN_USE: "Disk {0} is in use by a guest. Shut down the VM first.",
  VM_BAD_POWER_STATE: "{0} is {2}, but must be {1} for this operation.",
  VM_HAS_NO_SUSPEND_VDI:
    "The host cannot read the VM's saved memory. Resume the VM on the host where it was suspended.",
  VM_INCOMPATIBLE_WITH_THIS_HOST: "{0} cannot run on {1}: {2}.",
  VM_IS_PROTECTED:
    "{0} is protected by high availability. Edit the VM and disable its protection first.",
  VM_LACKS_FEATURE: "The guest does not support this operation. Use Power off or Reset.",
  VM_MIGRATE_FAILED: "The migration of {0} failed: {3}.",
  VM_REQUIRES_NETWORK:
    "{0} needs the network {1}, which the host cannot provide. Choose another host, or connect the host to it in " +
    "the Networks view. VMs in a host-internal network must stay together: shut them down, or move their NICs.",
  VM_REQUIRES_SR: "The host cannot access storage {1}, where {0} has a disk.",
  VM_WOULD_NOT_START: "{0} could not start on any host after this change: {1}.",
  VM_SHUTDOWN_TIMEOUT: "{0} did not shut down within {1} seconds. Use Power off.",
};

/** Further messages, by code. Lazily loaded modules add them, which keeps the first load small. */
export const errorFormatters = new Map<string, (parameters: string[]) => string>();

/** Return the user-facing message for an ApiError or UnreachableError. Any other error is a bug and is rethrown. */
export function errorMessage(error: unknown, label = ""): string {
  if (error instanceof UnreachableError)
    return "The pool is not responding. The operation may or may not have been performed.";
  if (
    error instanceof ApiError &&
    error.code === "SESSION_AUTHENTICATION_FAILED" &&
    loginRefusalOf(error)
  ) {
    return `Authentication failed: ${error.parameters[1]}.`;
  }
  if (error instanceof ApiError) return errorMessageForCode(error.code, error.parameters, label);
  throw error;
}

/**
 * Return the user-facing message for a XenAPI error. An unknown code is shown in lower case with
 * its parameters. References among the parameters are replaced by the objects' names. `label` is that
 * of the form's field which the error concerns.
 */
export function errorMessageForCode(code: string, given: string[], label = ""): string {
  const parameters = readableParameters(code, given);
  const format = errorFormatters.get(code);
  if (format) return readable(format(parameters.map((each) => nameOf(each) || each)));
  // The errors with XenServer's numbers have a complete message.
  const text = code.startsWith("SR_BACKEND_FAILURE_") ? "{1}." : lookUp(ERROR_MESSAGES, code);
  if (!text) return readable([inWords(code), ...parameters].join(": "));
  const sizes = parameters.filter((each) => /^\d{1,20}$/.test(each)).map(Number);
  const filled = text.replace(/\{(\d):?(\w*)\}/g, (_, index, kind) => {
    const value = parameters[Number(index)] ?? "?";
    if (kind === "field") return label ? `“${label}”` : describeField(value);
    if (kind === "value") return value.trim() ? value : "empty";
    if (kind !== "size" || !/^\d+$/.test(value)) return value;
    return formatApart(Number(value), sizes);
  });
  return readable(filled).replace(/\.\.$/, "."); // some reasons already end with a period
}

// The same rules as in shared/xenapi/wording.py.
const BYTES = /\b(?!65535 )\d{5,20} bytes\b/g;
const SIZE_FIELD = /(?:INVALID_VALUE|VALUE_NOT_SUPPORTED) [\w.[\]]{0,30}(?:memory\w{0,20}|size)/;
const SIZE_CODE = /\w+_FREE_MEMORY|SR_FULL|SR_SUSPEND_SPACE_INSUFFICIENT|VDI_TOO_SMALL/;
const PARAMETER = /[ ,](?:OpaqueRef:[\w-]+|\d{1,20}\b(?!\.\d| bytes|\s[KMGTP]iB))/;
const SIZE_ERROR = new RegExp(
  `\\b(?:${SIZE_CODE.source}|${SIZE_FIELD.source})(?:${PARAMETER.source}){1,3}`,
  "g",
);
const PLAIN_SIZE = /^\d{7,20}\b(?! bytes)|\b\d{5,20}(?= to \d{5,20} bytes)/g;
const CLASS_ERROR =
  /^(?:DEVICE_DETACH_TIMEOUT|(?:HANDLE|UUID)_INVALID|MAP_DUPLICATE_KEY|MESSAGE_\w+|UNIQUENESS_\w+)$/;
const LOWER_BOUND = /\b[1-9]\d{0,3}(?= to \d{6,20} bytes)/g;
const DECIMALS_MAX = 16;

function describeField(path: string): string {
  const name = path.replace(/^(?:record\.)?(?:other_config:)?/, "");
  return lookUp(FIELD_LABELS, name) ?? name;
}

const inWords = (term: string): string =>
  term
    .replace(/^VBD(?:[._]|$)/, "drive ")
    .replaceAll("_", " ")
    .toLowerCase()
    .trim();

/** Format a size so that it differs from the other `sizes` of its message. */
function formatApart(bytes: number, sizes: number[]): string {
  const amounts = new Set(sizes);
  let decimals = 1;
  const format = (each: number) => formatBytes(each, { isPrecise: true, decimals });
  while (decimals < DECIMALS_MAX && new Set([...amounts].map(format)).size < amounts.size)
    decimals += 1;
  return format(bytes);
}

/** Return a text that has no user's words, with units for its numbers of bytes. */
function withUnits(text: string): string {
  const sizes = text.match(BYTES)?.map((each) => Number.parseInt(each, 10)) ?? [];
  return text.replace(BYTES, (each) => formatApart(Number.parseInt(each, 10), sizes));
}

/** Return an error's parameters with "drive" for the class VBD, and with units for a field's size. */
function readableParameters(code: string, parameters: string[]): string[] {
  const [first = "", ...others] = parameters;
  if (CLASS_ERROR.test(code) && /^VBD\b/.test(first)) return [inWords(first), ...others];
  const head = `${code} ${first}`;
  if (others.length === 0 || head.match(SIZE_FIELD)?.[0] !== head) return parameters;
  const marked = others.join("\0").replace(PLAIN_SIZE, "$& bytes").replace(LOWER_BOUND, "$& B");
  return [first, ...withUnits(marked).split("\0")];
}

/** Return a text from the pool with names for references, and with units in the errors that it quotes. */
export function readable(text: string): string {
  return text
    .replace(SIZE_ERROR, (error) => withUnits(error.replace(/([ ,]\d+)/g, "$1 bytes")))
    .replace(
      /OpaqueRef:([\w-]*)/g,
      (ref, uuid) =>
        nameOf(ref) || describeDevice(ref) || (ref === NULL_REF ? "none" : `object ${uuid}`),
    );
}

function describeDevice(ref: string): string {
  const [vbd, vif] = [records.vbd.value.get(ref), records.vif.value.get(ref)];
  if (vbd) return nameOf(vbd.VDI) || "the drive";
  return vif ? `network interface ${vif.device}` : (records.pif.value.get(ref)?.device ?? "");
}
