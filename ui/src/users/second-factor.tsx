// The prompt for a one-time code, for forms that ask for a password.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { loginRefusalOf } from "../api/xenapi";
import type { FormValues } from "../form";

function CodeField() {
  const ref = useRef<HTMLInputElement>(null);
  useEffect(() => ref.current?.focus(), []);
  return (
    <label>
      One-time code or recovery code
      <input
        ref={ref}
        name="code"
        autocomplete="one-time-code"
        autocapitalize="none"
        spellcheck={false}
        required
      />
    </label>
  );
}

export const readCode = (values: FormValues): string => values.text("code").replace(/\s/g, "");

/** Return the password in the form field `field` with the one-time code appended, as the API expects it. */
export const withCode = (values: FormValues, field: string): string =>
  values.text(field) + readCode(values);

/**
 * A hook that prompts for a one-time code once the pool requires one. `attempt` waits for an action
 * and returns its result, or undefined the first time that the pool requires a code. From then on,
 * `field` is the input for the code. Any other error, and a repeated demand for a code, is
 * rethrown.
 */
export function useCodePrompt() {
  const isNeeded = useSignal(false);

  async function attempt<T>(action: Promise<T>): Promise<T | undefined> {
    try {
      return await action;
    } catch (error) {
      if (isNeeded.peek() || loginRefusalOf(error) !== "code_required") throw error;
      isNeeded.value = true;
      return undefined;
    }
  }

  return { attempt, field: isNeeded.value && <CodeField /> };
}
