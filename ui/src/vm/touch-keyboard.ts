// On-screen keyboard support. Phones and tablets show their keyboard only for a text field, so changes to a hidden
// field are sent to the guest as key presses.

import type RFB from "@novnc/novnc";

const SHIFT = 0xffe1;
const ENTER = 0xff0d;
const BACKSPACE = 0xff08;
/** The characters that need Shift on a US keyboard. QEMU presses a character's key but does not add Shift. */
const IS_SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;
/** Initial content of the field. Browsers do not report Backspace in an empty field. */
const PADDING = " ".repeat(50);

/** Return the X11 keysym of a character. */
const keysymOf = (character: string): number => {
  const number = character.codePointAt(0)!;
  return number < 0x100 ? number : 0x1000000 + number;
};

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
    for (const character of now.slice(commonLength)) press(character);
    typed = field.value;
    if (!typed) typed = field.value = PADDING;
  });
  // Otherwise a tap on the screen would take the focus and close the keyboard.
  field.addEventListener("focus", () => {
    screen.focusOnClick = false;
    field.setSelectionRange(typed.length, typed.length);
  });
  field.addEventListener("blur", () => (screen.focusOnClick = true));

  function press(character: string): void {
    const isShifted = IS_SHIFTED.test(character);
    if (isShifted) screen.sendKey(SHIFT, "ShiftLeft", true);
    screen.sendKey(character === "\n" ? ENTER : keysymOf(character), "");
    if (isShifted) screen.sendKey(SHIFT, "ShiftLeft", false);
  }

  frame.append(field);
  return field;
}
