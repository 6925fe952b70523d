// Defenses against hostile strings. Any user or guest can choose some of the pool's strings, with any content and a
// length of up to 256 KiB, and they are displayed to administrators.

import { options } from "preact";

/** The length of the longest text that is displayed. */
const TEXT_LENGTH_MAX = 2_000;
/** Control characters that would reverse the direction of the text after them. */
const DIRECTION_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;

/** Return `table[key]`, but never an inherited property such as "constructor". check-lookups.js enforces its use. */
export const lookUp = <Table extends object>(table: Table | undefined, key: string) =>
  table && Object.hasOwn(table, key) ? table[key as keyof Table] : undefined;

/** Return a text for display: cut after `lengthMax` characters, and without direction controls. */
export const clip = (text: string, lengthMax = TEXT_LENGTH_MAX): string =>
  (text.length > lengthMax ? `${text.slice(0, lengthMax)}…` : text).replace(
    DIRECTION_CONTROLS,
    "\ufffd",
  );

// Clip every text, tooltip and accessible name when it is rendered. The records and the values of form fields stay
// complete, so a clipped text is never saved.
const nextHook = options.vnode;
options.vnode = (vnode) => {
  const node = vnode as { type: unknown; props: string | Record<string, unknown> };
  if (typeof node.props === "string") node.props = clip(node.props);
  else if (typeof node.type === "string")
    for (const name of ["title", "aria-label"] as const) {
      const text = node.props[name];
      if (typeof text === "string") node.props[name] = clip(text);
    }
  nextHook?.(vnode);
};
