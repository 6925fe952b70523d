// Links to the current view on the other masters. Browsers block requests to a master whose certificate they do not
// trust, so the web UI cannot always switch automatically.

import { masters } from "./api/xenapi";

export function OtherMasterLinks() {
  const others = masters.value.filter((origin) => origin !== location.origin);
  if (others.length === 0) return null;
  const links = others.map((origin) => (
    <a key={origin} href={`${origin}/ui/${location.hash}`}>
      {new URL(origin).host}
    </a>
  ));
  return (
    <>
      You can also open the web UI at{" "}
      {links.flatMap((link, index) => (index > 0 ? [" or ", link] : link))}.
    </>
  );
}
