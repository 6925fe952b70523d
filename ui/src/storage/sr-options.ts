// Helpers that list SRs and build options for storage selectors.

import { records } from "../api/live";
import type { Pbd, Ref, Sr } from "../api/records";
import { call } from "../api/xenapi";
import type { Option } from "../form";
import { byName, nameOf, pool } from "../model/view";
import { useQuery } from "../use-query";

const POLL_INTERVAL_MS = 5_000;

export const isIsoLibrary = (sr: Sr): boolean => sr.content_type === "iso";

export const srs = (): Sr[] => [...records.sr.value.values()].sort(byName);

/** Return the SRs that can hold disks, with the default SR first. */
export function diskSrs(): Sr[] {
  const rank = (sr: Sr) => Number(sr.ref !== pool.value?.default_SR);
  return srs()
    .filter((sr) => !isIsoLibrary(sr))
    .sort((a, b) => rank(a) - rank(b));
}

/** Return the SRs that the pool has listed as possible, in the order of `diskSrs`. */
export const diskSrsAmong = (refs: Ref[]): Sr[] => diskSrs().filter((sr) => refs.includes(sr.ref));

/** Return the SRs in which the pool would create the disks of a new VM with these CDs. */
export const fetchNewDiskSrs = async (cds: Ref[] = []): Promise<Sr[]> =>
  diskSrsAmong(await call("SR.get_for_new_disks", cds));

/** Like `fetchNewDiskSrs`, and follows changes of the storage. Until the pool has answered, the default SR stands in. */
export function useNewDiskSrs(cds: Ref[] = []): Sr[] {
  const inputs = [cds.join(), records.sr.value.size, records.pbd.value];
  const query = () => call("SR.get_for_new_disks", cds);
  return diskSrsAmong(useQuery(query, inputs, POLL_INTERVAL_MS) ?? [pool.value?.default_SR ?? ""]);
}

export const pbdsOf = (sr: Ref): Pbd[] =>
  [...records.pbd.value.values()].filter((pbd) => pbd.SR === sr);

/** Return the hosts that are connected to an SR. */
export const hostsOf = (sr: Ref): Ref[] =>
  pbdsOf(sr)
    .filter((pbd) => pbd.currently_attached)
    .map((pbd) => pbd.host);

/** Return whether some host is connected to both SRs, so that one VM can use both. */
export const shareHost = (a: Ref, b: Ref): boolean =>
  hostsOf(a).some((host) => hostsOf(b).includes(host));

/** Return options for SRs. Local SRs often have identical names, so their host is appended. */
export const srOptions = (srs: Sr[]): Option[] =>
  srs.map((sr) => [
    sr.ref,
    sr.shared
      ? sr.name_label
      : [sr.name_label, ...pbdsOf(sr.ref).map(({ host }) => nameOf(host))].join(" · "),
  ]);
