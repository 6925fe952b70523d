// Applies an action to several objects, so that one that the pool refuses does not stop the others.

import { errorMessage } from "./api/errors";
import { ApiError } from "./api/xenapi";
import { showDialog } from "./dialog";

/**
 * Call `operate` for one object after another, and list the API errors in a dialog named `failureTitle`. Returns whether
 * all calls succeeded. Any other error is thrown immediately, for example if the pool is unreachable.
 */
export async function tryEach<Item extends { name_label: string }>(
  failureTitle: string,
  items: Item[],
  operate: (item: Item) => Promise<unknown>,
): Promise<boolean> {
  const failures: string[] = [];
  for (const item of items) {
    await operate(item).catch((error) => {
      if (!(error instanceof ApiError)) throw error;
      failures.push(`${item.name_label}: ${errorMessage(error)}`);
    });
  }
  const detail = (
    <ul>
      {failures.map((failure, index) => (
        <li key={index}>{failure}</li>
      ))}
    </ul>
  );
  if (failures.length > 0)
    await showDialog({ title: failureTitle, detail, confirmLabel: "Close", isNotice: true });
  return failures.length === 0;
}
