// A pop-up menu for less common actions. The browser closes it on Escape or on a click outside.

import type { ComponentChildren } from "preact";
import { useId, useRef } from "preact/hooks";
import { Icon, type IconName } from "./icon";
import { lookUp } from "./untrusted";

const WIDTH_PX = 230;
const MARGIN_PX = 8;

/** A menu of buttons, which close it, or of checkboxes, which leave it open. With `icon`, its button shows only that. */
export function Menu({
  label,
  icon,
  children,
}: {
  label: string;
  icon?: IconName;
  children: ComponentChildren;
}) {
  const id = useId();
  const button = useRef<HTMLButtonElement>(null);
  const menu = useRef<HTMLDivElement>(null);

  /**
   * Position the menu below the button, or above it if there is more space. Fixed positioning prevents clipping by a
   * scrolling container.
   */
  function position() {
    const { right, top, bottom } = button.current!.getBoundingClientRect();
    const isAbove = bottom > innerHeight - top;
    const style = menu.current!.style;
    style.left = `${Math.max(MARGIN_PX, Math.min(right - WIDTH_PX, innerWidth - WIDTH_PX - MARGIN_PX))}px`;
    style.top = isAbove ? "auto" : `${bottom + MARGIN_PX / 2}px`;
    style.bottom = isAbove ? `${innerHeight - top + MARGIN_PX / 2}px` : "auto";
  }

  function moveFocus(event: KeyboardEvent) {
    const step = lookUp({ ArrowDown: 1, ArrowUp: -1 }, event.key);
    if (!step) return;
    event.preventDefault();
    const items = [...menu.current!.querySelectorAll<HTMLElement>(":is(button, input):enabled")];
    const index = items.indexOf(document.activeElement as HTMLElement);
    items.at((index + step) % items.length)?.focus();
  }

  return (
    <>
      <button
        ref={button}
        type="button"
        class={icon && "quiet icon-only"}
        aria-label={icon && label}
        popovertarget={id}
        aria-haspopup="true"
      >
        {!icon && label}
        <Icon name={icon ?? "expand"} />
      </button>
      <div
        ref={menu}
        id={id}
        popover="auto"
        class="menu"
        role="group"
        aria-label={label}
        onBeforeToggle={position}
        onKeyDown={moveFocus}
        onClick={(event) =>
          (event.target as Element).closest("button") && menu.current!.hidePopover()
        }
      >
        {children}
      </div>
    </>
  );
}
