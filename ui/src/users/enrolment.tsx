// Enrolment of a second factor: the password, then the QR code and a confirmation, then the recovery codes.

import { signal, useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { forgetPassword, callInSession, session, logOut } from "../api/xenapi";
import { Field, Form, useFormAction, type FormValues } from "../form";
import { useCodePrompt, withCode } from "./second-factor";

/** Whether the user has opened the dialog. */
export const isEnrolling = signal(false);

/**
 * The steps to set up, replace or disable two-factor authentication for the user of the session `sessionRef`.
 * `initialSecret` is given if the enrolment has already begun. Disabling logs out and reloads the page, without `onDone`.
 */
export function EnrolSteps({
  sessionRef,
  initialSecret,
  onDone,
  onCancel,
}: {
  sessionRef: string;
  initialSecret?: Secret;
  onDone: () => void;
  onCancel: () => void;
}) {
  const { runAction, isBusy, errorAlert } = useFormAction();
  const prompt = useCodePrompt();
  const secret = useSignal(initialSecret);
  const codes = useSignal<string[]>([]);

  async function begin(values: FormValues) {
    secret.value = await prompt.attempt(
      callInSession(
        sessionRef,
        "session.begin_totp_enrolment",
        withCode(values, "password"),
      ) as Promise<Secret>,
    );
  }

  async function confirm(values: FormValues) {
    codes.value = await callInSession(
      sessionRef,
      "session.confirm_totp_enrolment",
      values.text("confirmation").replace(/\s/g, ""),
    );
    forgetPassword();
  }

  async function disable(values: FormValues) {
    const done = callInSession(
      sessionRef,
      "session.disable_totp",
      withCode(values, "password"),
    ).then(() => true);
    if (await prompt.attempt(done)) await logOut().then(() => location.reload());
  }

  const buttons = (confirmLabel: string) => (
    <div class="buttons">
      <button type="button" onClick={onCancel}>
        Cancel
      </button>
      <button type="submit" class="primary" disabled={isBusy}>
        {confirmLabel}
      </button>
      {!secret.value && prompt.field && (
        <button type="submit" class="danger" name="disable" value="yes" disabled={isBusy}>
          Disable
        </button>
      )}
    </div>
  );
  const title = <h2 id="enrol-title">Two-factor authentication</h2>;
  if (codes.value.length > 0) {
    return (
      <Form kind="recovery-codes" key="codes" onValues={async () => onDone()}>
        {title}
        <p>
          Store these recovery codes in a safe place. Each works once in place of a one-time code.
          They are shown only now.
        </p>
        <pre aria-label="Recovery codes" role="group">
          {codes.value.join("\n")}
        </pre>
        <button type="submit" class="primary" autofocus>
          Done
        </button>
      </Form>
    );
  }
  if (secret.value) {
    return (
      <Form kind="confirm-totp" key="confirm" onValues={(values) => runAction(confirm(values))}>
        {title}
        <p>
          {initialSecret && "This pool requires a second factor. "}Scan the QR code with an
          authenticator app, or type the secret into it.
        </p>
        <p>
          <img src={secret.value.qr_code} alt="QR code of the secret" />
        </p>
        <Field label="Secret" readOnly value={secret.value.secret} />
        <Field
          label="Code from the app"
          name="confirmation"
          inputMode="numeric"
          autocomplete="one-time-code"
          required
          autofocus
        />
        {errorAlert}
        {buttons("Confirm")}
      </Form>
    );
  }
  return (
    <Form
      kind="begin-totp"
      key="begin"
      onValues={(values) => runAction(values.has("disable") ? disable(values) : begin(values))}
    >
      {title}
      <p>
        {prompt.field
          ? "You have a second factor. Continue to replace it, or disable it."
          : "Enter your password to set up an authenticator app."}
      </p>
      <Field
        label="Your password"
        name="password"
        type="password"
        autocomplete="current-password"
        required
        autofocus
      />
      {prompt.field}
      {errorAlert}
      {buttons("Continue")}
    </Form>
  );
}

export type Secret = {
  secret: string;
  qr_code: string;
};

export function EnrolDialog() {
  const dialog = useRef<HTMLDialogElement>(null);
  const close = () => {
    isEnrolling.value = false;
  };
  useEffect(() => dialog.current?.showModal(), []);
  return (
    <dialog ref={dialog} aria-labelledby="enrol-title" onClose={close}>
      <EnrolSteps sessionRef={session.value} onDone={close} onCancel={close} />
    </dialog>
  );
}
