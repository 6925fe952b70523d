// The pool's storage: each SR with how full it is and which hosts reach it, and a way to add one.

import { useEffect } from "preact/hooks";
import { followDevices, past, records } from "../api/live";
import type { Sr } from "../api/records";
import { may } from "../api/role";
import { Reach } from "../pool/reach";
import { isNamed, query } from "../pool/search";
import { formatBytes, linkTo, pool } from "../pool/view";
import { hostsOf, isIsoLibrary, srs } from "./choice";
import { NewSr } from "./new-sr";
import { Import } from "./uploads";

export function SrGrid() {
  useEffect(followDevices, []);
  // Networks come along with storage, and each pool has one.
  const isEmpty = srs().length === 0 && records.network.value.size > 0;
  const found = srs().filter((sr) => isNamed(sr.name_label));
  return (
    <>
      {isEmpty && <p class="card">The pool has no storage yet. Add some below: VMs need it for their disks.</p>}
      <div class="hosts">{found.map((sr) => <SrCard key={sr.ref} sr={sr} />)}</div>
      {found.length === 0 && query.value && <p>Nothing is called that.</p>}
      {!past.value && !isEmpty && may("http/put_import") && <Import />}
      {!past.value && may("SR.create") && <NewSr />}
    </>
  );
}

function SrCard({ sr }: { sr: Sr }) {
  return (
    <section class="card host" aria-label={`Storage ${sr.name_label}`}>
      <h2>
        <a href={linkTo({ sr: sr.uuid })}>{sr.name_label}</a>
        {sr.ref === pool.value?.default_SR && <span class="badge" title="New disks go here">default</span>}
        {isIsoLibrary(sr) && <span class="badge">ISO files</span>}
      </h2>
      <Fullness sr={sr} />
      <Reach having={new Set(hostsOf(sr.ref))} isForAll={sr.shared} of={sr} />
    </section>
  );
}

export function Fullness({ sr }: { sr: Sr }) {
  const share = sr.physical_utilisation / (sr.physical_size || 1);
  return (
    <dl class="meters">
      <dt>Used</dt>
      <dd class="bar"><span style={{ width: `${100 * share}%` }} /></dd>
      <dd>{formatBytes(sr.physical_utilisation)} of {formatBytes(sr.physical_size)}</dd>
    </dl>
  );
}
