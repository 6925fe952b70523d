// The dialog that continues with an SR that was replaced by an older copy.

import type { Sr } from "../api/records";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { srName } from "../model/view";

/** Show the loss, and accept the copy after a confirmation. */
export async function acceptRollback(sr: Sr): Promise<void> {
  await showDialog({
    title: `Accept the older copy of ${srName(sr)}`,
    detail: (
      <>
        <p>{sr.data_loss}</p>
        <p>
          Stop the VMs on this storage first. They then continue from the copy. To lose nothing,
          bring the current storage back instead.
        </p>
      </>
    ),
    confirmLabel: "Accept older copy",
    isDestructive: true,
    run: () => call("SR.accept_rollback", sr.ref),
  });
}
