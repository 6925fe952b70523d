// Limits the length of a list, without hiding that it has further items.

import type { ComponentChild } from "preact";
import { useState } from "preact/hooks";
import { formatCount } from "./model/view";

/** The first `count` of a list's `items`, and ten times as many after each click. */
export function FirstItems({ items, count }: { items: ComponentChild[]; count: number }) {
  const [limit, setLimit] = useState(count);
  return (
    <>
      {items.slice(0, limit)}
      {items.length > limit && (
        <li>
          <button type="button" onClick={() => setLimit(10 * limit)}>
            Show more ({formatCount(items.length - limit)})
          </button>
        </li>
      )}
    </>
  );
}
