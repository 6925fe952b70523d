// The dialog that gives an SR a new server address or path.

import { srName } from "../model/view";
import { createRef } from "preact";
import type { Pbd, Sr } from "../api/records";
import { runTask } from "../api/tasks";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { pbdsOf } from "./sr-options";

/** The keys of a `device_config` that are valid only for the old servers. */
const OUTDATED_KEYS = ["chappassword_secret", "key_secret", "multihomelist"];

export const canRelocate = (sr: Sr) =>
  !["lvm", "lvmohba"].includes(sr.type) && pbdsOf(sr.ref).length > 0;

/** Return the key that holds an SR's address, with its label and its current value. */
function addressOf({ target, hosts, server, serverpath, location }: Pbd["device_config"]) {
  if (target) return { key: "target", label: "iSCSI portals", value: target };
  if (hosts) return { key: "hosts", label: "Ceph monitors", value: hosts };
  const value = server ? `${server}:${serverpath}` : (location ?? "");
  return { key: "location", label: "NFS share or directory", value };
}

/** Ask for the new location, and relocate the SR. The pool decides whether that is safe. */
export async function relocate(sr: Sr): Promise<void> {
  const old = (await call("PBD.get_record", pbdsOf(sr.ref)[0]!.ref)).device_config;
  const { key, label, value } = addressOf(old);
  const secretKey = old.chapuser ? "chappassword" : old.user ? "key" : "";
  const secret = createRef<HTMLInputElement>();
  const allowOlder = createRef<HTMLInputElement>();
  await showDialog({
    title: `Change the location of ${srName(sr)}`,
    detail: (
      <>
        <p>
          Shut down or suspend the VMs on this storage first. No data is copied. The hosts reconnect
          within about a minute.
        </p>
        <p>
          The pool refuses a stale copy at the new location, but cannot tell whether a copy is
          complete. If the data was copied, the last copy must have begun after the VMs had stopped,
          and have ended.
        </p>
        <label class="choice">
          <input type="checkbox" ref={allowOlder} /> Allow an older copy, which you must then accept
        </label>
        {secretKey && (
          <label>
            {old.chapuser ? "CHAP password" : "Ceph key"}
            <input required autofocus type="password" autocomplete="off" ref={secret} />
          </label>
        )}
      </>
    ),
    text: { label, value },
    choice: { label: "Allow missing images", value: false },
    confirmLabel: "Change location",
    isDestructive: true,
    run: ({ text, choice }) => {
      const kept = Object.entries(key === "location" ? {} : old);
      const config = Object.fromEntries([
        ...kept.filter(([name]) => !OUTDATED_KEYS.includes(name)),
        [key, text.trim()],
        ...(secret.current ? [[secretKey, secret.current.value]] : []),
      ]);
      return runTask("SR.relocate", sr.ref, config, choice, allowOlder.current?.checked ?? false);
    },
  });
}
