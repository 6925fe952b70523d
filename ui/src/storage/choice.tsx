// The storage that there is to choose from.

import { records } from "../api/live";
import type { Pbd, Ref, Sr } from "../api/records";
import type { Option } from "../form";
import { byName, nameOf, pool } from "../pool/view";

export const isIsoLibrary = (sr: Sr): boolean => sr.content_type === "iso";

export const srs = (): Sr[] => [...records.sr.value.values()].sort(byName);

/** Where disks can be, the default first. */
export function diskSrs(): Sr[] {
  const rank = (sr: Sr) => Number(sr.ref !== pool.value?.default_SR);
  return srs().filter((sr) => !isIsoLibrary(sr)).sort((one, other) => rank(one) - rank(other));
}

export const pbdsOf = (sr: Ref): Pbd[] => [...records.pbd.value.values()].filter((pbd) => pbd.SR === sr);

/** The hosts that reach it. */
export const hostsOf = (sr: Ref): Ref[] => pbdsOf(sr).filter((pbd) => pbd.currently_attached).map((pbd) => pbd.host);

/** Whether a VM can use both, as one host reaches them. */
export const shareHost = (one: Ref, other: Ref): boolean => hostsOf(one).some((host) => hostsOf(other).includes(host));

/** Storage to choose from. That of single hosts is often called alike. */
export const srOptions = (srs: Sr[]): Option[] =>
  srs.map((sr) => [sr.ref, sr.shared ? sr.name_label : [sr.name_label, ...hostsOf(sr.ref).map(nameOf)].join(" · ")]);
