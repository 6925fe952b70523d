// Shows the command that joins a new host to the pool.

import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { pool } from "../model/view";

/**
 * Show a join command. Only a pool created by `vmpool pool init` tracks its machines and can admit
 * new ones; other pools get a notice.
 */
export async function addHost(): Promise<void> {
  if (Object.keys(pool.value?.machines ?? {}).length === 0) {
    const detail = (
      <p>
        This pool cannot issue a join command, because it was not created with{" "}
        <code>vmpool pool init</code>. Set up the new host in the same way as the existing hosts.
      </p>
    );
    return void (await showDialog({
      title: "Add host",
      detail,
      confirmLabel: "Close",
      isNotice: true,
    }));
  }
  const token = await call("pool.create_join_token");
  const detail = (
    <>
      <p>
        Install vmpool on the new machine and run this command there. The command is valid for one
        hour and can be used once.
      </p>
      <p>
        The machine then appears in the Hosts view. Append <code>--no-guests</code> to run only a
        master on it, without VMs.
      </p>
    </>
  );
  await showDialog({
    title: "Add host",
    detail,
    confirmLabel: "Done",
    isNotice: true,
    text: { label: "Command", value: `sudo vmpool pool join ${token}` },
  });
}
