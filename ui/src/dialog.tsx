// A modal dialog for confirmations and notices, with an optional text field and an optional checkbox.

import { signal, useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { errorMessage } from "./api/lazy-errors";
import { reportError } from "./api/tasks";
import { Form } from "./form";
import { Icon } from "./icon";
import { Notice, SeverityIcon } from "./severity";
import { spelled } from "./spellings";

interface DialogOptions {
  title: string;
  detail?: ComponentChildren;
  /** The label of the confirmation button. */
  confirmLabel: string;
  /** Whether the action causes data loss or downtime. The button is then shown as a warning. */
  isDestructive?: boolean;
  /** Whether the dialog is only informational. It then has no Cancel button. */
  isNotice?: boolean;
  isWide?: boolean;
  /**
   * An input field: numeric if `min` is given, a password field if `isSecret` is set. In a notice,
   * any other text is read-only and has a Copy button.
   */
  text?: { label: string; value: string; min?: number; isSecret?: boolean };
  choice?: { label: string; value: boolean };
  /** The action to run on confirmation. The dialog stays open until it succeeds, so that a failure keeps the input. */
  run?: (input: DialogResult) => Promise<unknown>;
}

interface DialogResult {
  text: string;
  choice: boolean;
}

const activeDialog = signal<{
  options: DialogOptions;
  resolve: (result: DialogResult | null) => void;
} | null>(null);

/** Show a dialog and return the user's input, or null if the user cancels. A dialog that is still open is cancelled. */
export function showDialog(options: DialogOptions): Promise<DialogResult | null> {
  activeDialog.value?.resolve(null);
  return new Promise((resolve) => (activeDialog.value = { options, resolve }));
}

export function ActiveDialog() {
  return activeDialog.value && <Dialog key={activeDialog.value.options} {...activeDialog.value} />;
}

/**
 * Return the ref for a `dialog` element, which opens modally on mount. Browser back or forward calls `onBack`. On
 * unmount, the focus returns to the element that had it before.
 */
export function useDialog(onBack: () => void) {
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const opener = document.activeElement as HTMLElement | null;
    dialog.current?.showModal();
    addEventListener("popstate", onBack);
    return () => {
      removeEventListener("popstate", onBack);
      // The opener is inert until the dialog has been removed.
      queueMicrotask(() => document.activeElement === document.body && opener?.focus());
    };
  }, []);
  return dialog;
}

function Dialog({
  options,
  resolve,
}: {
  options: DialogOptions;
  resolve: (result: DialogResult | null) => void;
}) {
  const dialog = useDialog(() => close(null));
  const text = useSignal(options.text?.value ?? "");
  const isBusy = useSignal(false);
  const failure = useSignal("");
  const isCopied = useSignal(false);
  const choice = useSignal(options.choice?.value ?? false);

  const inputProps = {
    value: text,
    autofocus: true, // `detail` may have other controls, and Enter in a list does not confirm
    onInput: (event: { currentTarget: HTMLInputElement }) =>
      (text.value = event.currentTarget.value),
  };

  function close(result: DialogResult | null) {
    resolve(result);
    if (activeDialog.peek()?.options === options) activeDialog.value = null;
  }

  async function confirm() {
    const input = { text: text.value, choice: choice.value };
    if (!options.run) return close(input);
    [isBusy.value, failure.value] = [true, ""];
    // The user may close the dialog while the action runs.
    await options.run(input).then(
      () => close(input),
      (error) => {
        if (dialog.current?.open) failure.value = errorMessage(error);
        else reportError(options.title, error);
      },
    );
    isBusy.value = false;
  }

  return (
    <dialog
      ref={dialog}
      class={options.isWide ? "confirmation wide" : "confirmation"}
      aria-labelledby="dialog-title"
      onClose={() => close(null)}
    >
      <Form kind="dialog" onValues={confirm}>
        <h2>
          {options.isDestructive && <SeverityIcon tone="warning" />}
          <span id="dialog-title">{options.title}</span>
        </h2>
        {options.detail && <div>{options.detail}</div>}
        {options.text && (
          // biome-ignore lint/a11y/noLabelWithoutControl: each branch has an input
          <label>
            {" "}
            {options.text.label}
            {options.text.isSecret ? (
              <input
                required
                type="password"
                autocomplete="new-password"
                minLength={8}
                {...inputProps}
              />
            ) : options.isNotice ? (
              <span class="row">
                <input
                  class="grow"
                  readOnly
                  value={text}
                  onFocus={(event) => event.currentTarget.select()}
                />
                <button
                  type="button"
                  onClick={() =>
                    void navigator.clipboard
                      .writeText(text.value)
                      .then(() => (isCopied.value = true))
                  }
                >
                  {isCopied.value ? "Copied" : "Copy"}
                </button>
              </span>
            ) : options.text.min === undefined ? (
              <input required {...spelled("name")} {...inputProps} />
            ) : (
              <input required type="number" min={options.text.min} step="any" {...inputProps} />
            )}
          </label>
        )}
        {options.choice && (
          <label class="choice">
            <input
              type="checkbox"
              checked={choice}
              onChange={(event) => (choice.value = event.currentTarget.checked)}
            />
            {options.choice.label}
          </label>
        )}
        {failure.value && (
          <Notice role="alert" tone="critical">
            {failure}
          </Notice>
        )}
        <div class="buttons">
          {!options.isNotice && (
            <button type="button" onClick={() => close(null)}>
              {isBusy.value ? "Close" : "Cancel"}
            </button>
          )}
          <button type="submit" class={options.isDestructive ? "primary danger" : "primary"}>
            {isBusy.value && <Icon name="spinner" />}
            {options.confirmLabel}
          </button>
        </div>
      </Form>
    </dialog>
  );
}
