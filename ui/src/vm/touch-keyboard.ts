// On-screen keyboard support. Phones and tablets show their keyboard only for a text field, so changes to a hidden
// field are sent to the guest as key presses.

import type RFB from "@novnc/novnc";
import { press } from "./keystrokes";

const BACKSPACE = 0xff08;
/** Initial content of the field. Browsers do not report Backspace in an empty field. */
const PADDING = " ".repeat(50);

/**
 * Append a hidden text field to `frame` and return it. Focusing it opens the on-screen keyboard,
 * and edits of its text are sent to `screen` as key presses.
 */
export function createTouchKeyboard(frame: HTMLElement, screen: RFB): HTMLElement {
  const field = document.createElement("textarea");
  field.className = "touch-keyboard";
  field.ariaLabel = "Guest keyboard";
  field.tabIndex = -1;
  field.autocapitalize = "off";
  field.autocomplete = "off";
  field.spellcheck = false;
  field.value = PADDING;
  let typed = PADDING;

  // Autocorrection can replace whole words, so compare the old and the new content.
  field.addEventListener("input", () => {
    const [old, now] = [[...typed], [...field.value]];
    const firstDifference = old.findIndex((character, index) => character !== now[index]);
    const commonLength = firstDifference < 0 ? old.length : firstDifference;
    for (let remaining = old.length; remaining > commonLength; remaining -= 1)
      screen.sendKey(BACKSPACE, "");
    for (const character of now.slice(commonLength)) press(screen, character);
    typed = field.value;
    if (!typed) typed = field.value = PADDING;
  });
  // Otherwise a tap on the screen would take the focus and close the keyboard.
  field.addEventListener("focus", () => {
    screen.focusOnClick = false;
    field.setSelectionRange(typed.length, typed.length);
  });
  field.addEventListener("blur", () => (screen.focusOnClick = true));

  frame.append(field);
  return field;
}
