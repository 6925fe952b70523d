// Keyboard handling for drop-down lists whose selection takes effect immediately. A key press opens the list instead of
// silently selecting the next option.

type SelectKeyEvent = {
  key: string;
  ctrlKey: boolean;
  metaKey: boolean;
  altKey: boolean;
  currentTarget: HTMLSelectElement;
  preventDefault(): void;
};
type SelectEvent = { currentTarget: HTMLSelectElement };

/** The lists that are believed to be open, for browsers without the :open selector. */
const openLists = new WeakSet<HTMLSelectElement>();

function isOpen(list: HTMLSelectElement): boolean {
  return CSS.supports("selector(:open)") ? list.matches(":open") : openLists.has(list);
}

/**
 * Return whether this is an arrow key on macOS or iOS, where the browser itself opens a list. Safari depends on this,
 * because it has no `showPicker`.
 */
const opensListNatively = (key: string) =>
  key.startsWith("Arrow") && /^(Mac|iP)/.test(navigator.platform);

/** The event handlers to spread onto a `select` element. */
export const openOnKey = {
  onKeyDown(event: SelectKeyEvent) {
    const list = event.currentTarget;
    const canOpen = "showPicker" in list;
    if (!canOpen && opensListNatively(event.key)) return;
    if (["Escape", "Enter", "Tab"].includes(event.key)) openLists.delete(list);
    else if (event.key === " " || event.altKey)
      openLists.add(list); // the browser opens the list on these keys
    else if (
      !isOpen(list) &&
      !event.ctrlKey &&
      !event.metaKey &&
      !["Shift", "Control", "Meta"].includes(event.key)
    ) {
      event.preventDefault();
      if (!canOpen) return; // for example WebKit on Linux, where the space bar opens the list
      openLists.add(list);
      list.showPicker();
    }
  },
  onMouseDown: (event: SelectEvent) => void openLists.add(event.currentTarget),
  onInput: (event: SelectEvent) => void openLists.delete(event.currentTarget),
  onBlur: (event: SelectEvent) => void openLists.delete(event.currentTarget),
};
