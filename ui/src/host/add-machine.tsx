// Shows the command that joins a new machine to the pool.

import "../main"; // see lazy.tsx
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";

export async function addMachine(): Promise<void> {
  const token = await call<string>("pool.create_join_token");
  const detail = (
    <>
      <p>Install vmpool on the new machine and run this command there. The command is valid for one hour and can be used once.</p>
      <p>The machine then appears in the Hosts view. Append <code>--no-guests</code> to run only a master on it, without VMs.</p>
    </>
  );
  await showDialog({ title: "Add machine", detail, confirmLabel: "Done", isNotice: true, text: { label: "Command", value: `sudo vmpool pool join ${token}` } });
}
