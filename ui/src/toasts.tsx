// Messages about actions. They stay until the user dismisses them.

import { dismiss, errorNotices } from "./api/tasks";
import { IconButton } from "./icon";
import { Notice } from "./severity";

/**
 * The messages about actions that started in the element whose `data-place` attribute is `place`. Without a place, all
 * other messages, as toasts in a corner of the window.
 */
export function Notices({ place }: { place?: string }) {
  const notices = errorNotices.value.filter((notice) => notice.place === place);
  if (place && notices.length === 0) return null;
  return (
    <div class={place ? "notices" : "notices toasts"} role="alert">
      {notices.map(({ id, text, isError }) => (
        <Notice
          key={id}
          tone={isError ? "critical" : "info"}
          action={<IconButton icon="close" label="Dismiss" onClick={() => dismiss(id)} />}
        >
          {text}
        </Notice>
      ))}
    </div>
  );
}
