// Messages about actions. They stay until the user dismisses them.

import { dismiss, errorNotices } from "./api/tasks";
import { IconButton } from "./icon";
import { Notice } from "./severity";

/** The messages of the form dialog `owner`. Without an owner, all other messages, as toasts in a corner of the window. */
export function Notices({ owner }: { owner?: object }) {
  return (
    <div class={owner ? "notices" : "notices toasts"} role="alert">
      {errorNotices.value.filter((notice) => notice.owner === owner).map(({ id, text, isError }) => (
        <Notice key={id} tone={isError ? "critical" : "info"} action={<IconButton icon="close" label="Dismiss" onClick={() => dismiss(id)} />}>{text}</Notice>
      ))}
    </div>
  );
}
