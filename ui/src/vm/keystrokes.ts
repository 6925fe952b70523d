// Sends text to a graphical console as key presses on a US keyboard.

import type RFB from "@novnc/novnc";

const SHIFT = 0xffe1;
const CONTROL_KEYS = new Map([
  ["\n", 0xff0d],
  ["\t", 0xff09],
]);
/** The characters that need Shift on a US keyboard. QEMU presses a character's key but does not add Shift. */
const IS_SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;

/** Return the X11 keysym of a character. */
const keysymOf = (character: string): number => {
  const number = character.codePointAt(0)!;
  return CONTROL_KEYS.get(character) ?? (number < 0x100 ? number : 0x1000000 + number);
};

/** Press and release the keys of one character. */
export function press(screen: RFB, character: string): void {
  const isShifted = IS_SHIFTED.test(character);
  if (isShifted) screen.sendKey(SHIFT, "ShiftLeft", true);
  screen.sendKey(keysymOf(character), "");
  if (isShifted) screen.sendKey(SHIFT, "ShiftLeft", false);
}
