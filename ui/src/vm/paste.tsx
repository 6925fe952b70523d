// Pastes text into a graphical console. The guest has no clipboard that it shares, so the text is typed.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { sleep } from "../api/xenapi";
import { EditForm, type FormValues } from "../form";
import { Modal } from "../form-dialog";
import type { Viewer } from "./viewer";

const CHARACTERS_MAX = 4_000;
/** QEMU delays each key event by 10 ms, and drops events if its queue is full. A character has up to four events. */
const KEY_INTERVAL_MS = 40;
const UNTYPABLE = /[^ -~\n\t]/u;

/** The Paste button and its dialog. Typing ends when the component is removed. */
export function Paste({ viewer }: { viewer: Viewer }) {
  const isOpen = useSignal(false);
  const isTyping = useSignal(false);
  const remaining = useRef<string[]>([]);
  const stop = () => remaining.current.splice(0);
  useEffect(() => () => void stop(), []);

  async function type(text: string) {
    remaining.current = [...text];
    isTyping.value = true;
    while (remaining.current.length > 0) {
      viewer.press!(remaining.current.shift()!);
      await sleep(KEY_INTERVAL_MS);
    }
    isTyping.value = false;
    if (!document.activeElement?.closest("input, textarea, dialog")) viewer.focus();
  }

  /** Refuse the whole text, because a password or a command with a missing character would do harm. */
  function validate({ currentTarget: field }: { currentTarget: HTMLTextAreaElement }) {
    const [character] = UNTYPABLE.exec(field.value) ?? [];
    field.setCustomValidity(
      character
        ? `A US keyboard has no key for “${character}”. Remove that character.`
        : field.value.length > CHARACTERS_MAX
          ? `The text is longer than ${CHARACTERS_MAX} characters. Paste it in parts.`
          : "",
    );
  }

  const open = () => (isOpen.value = true);
  const close = () => (isOpen.value = false);
  const submit = async (values: FormValues) => void type(values.text("text").replaceAll("\r", ""));
  return (
    <>
      <button type="button" onClick={() => (isTyping.value ? stop() : open())}>
        {isTyping.value ? "Stop typing" : "Paste…"}
      </button>
      {isOpen.value && (
        <Modal title="Paste text" onClose={close}>
          <EditForm
            kind="paste"
            label="Paste text"
            saveLabel="Type text"
            save={submit}
            onDone={close}
          >
            <label>
              Text
              <textarea
                name="text"
                rows={5}
                required
                spellcheck={false}
                autocomplete="off"
                onInput={validate}
              />
            </label>
            <p class="detail">
              The text is sent as keystrokes, and each line break presses Enter. The guest must use
              the US keyboard layout.
            </p>
          </EditForm>
        </Modal>
      )}
    </>
  );
}
