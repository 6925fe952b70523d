// The login dialog. The previous content of the web UI stays behind it.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import {
  adoptSession,
  callInSession,
  connection,
  EnrolmentRequired,
  server,
  logIn,
  UnreachableError,
} from "../api/xenapi";
import { Field, Form, useFormAction, type FormValues } from "../form";
import type { Secret } from "./enrolment";
import { readCode, useCodePrompt } from "./second-factor";
import { Logo } from "../icon";
import { lazy } from "../lazy";

const EnrolSteps = lazy(async () => (await import("./enrolment")).EnrolSteps);

/** The storage key of the route to return to after single sign-on. /sign-in/done reads it. */
const ROUTE_STORAGE_KEY = "vmpool.place";

export function LoginDialog() {
  const { runAction, isBusy, errorAlert } = useFormAction();
  const hasSso = useSignal(false);
  const isRedirecting = useSignal(false);
  const prompt = useCodePrompt();
  const enrolment = useSignal<{ ref: string; secret: Secret } | null>(null);
  const dialog = useRef<HTMLDialogElement>(null);

  useEffect(() => {
    dialog.current?.showModal();
    void checkMaster();
  }, []);

  /** Check whether the pool offers single sign-on. */
  async function checkMaster() {
    const health = await fetch(`${server.peek()}/ui/health`).then(
      (response) => response.json(),
      () => ({}),
    ); // the login attempt will report the error
    hasSso.value = health.has_sso === true;
  }

  function redirectTo(origin: string) {
    isRedirecting.value = true;
    location.assign(`${origin}/ui/${location.hash}`);
  }

  async function submit(values: FormValues) {
    try {
      await prompt.attempt(logIn(values.text("user"), values.text("password"), readCode(values)));
    } catch (error) {
      if (error instanceof EnrolmentRequired) {
        enrolment.value = {
          ref: error.ref,
          secret: (await callInSession(
            error.ref,
            "session.begin_totp_enrolment",
            values.text("password"),
          )) as Secret,
        };
        return;
      }
      // A browser offers to accept the leader's untrusted certificate only when it navigates to the leader.
      if (
        error instanceof UnreachableError &&
        server.peek() !== location.origin &&
        connection.peek() === ""
      )
        redirectTo(server.peek());
      else throw error;
    }
  }

  const pending = enrolment.value;
  return (
    // Chromium closes the dialog on a second Escape unless `closedby` is set, which other browsers do not support yet.
    <dialog
      ref={dialog}
      class="sign-in"
      closedby="none"
      onCancel={(event) => event.preventDefault()}
      aria-labelledby={pending ? "enrol-title" : "sign-in-title"}
    >
      {pending && (
        <EnrolSteps
          sessionRef={pending.ref}
          initialSecret={pending.secret}
          onDone={() => adoptSession(pending.ref)}
          onCancel={() => (enrolment.value = null)}
        />
      )}
      {!pending && (
        <Form kind="login" onValues={(values) => runAction(submit(values))}>
          <h1 id="sign-in-title" class="brand">
            <Logo />
            vmpool
          </h1>
          {connection.value !== "" && (
            <p>Your session has expired, or the pool has a new leader. Log in again to continue.</p>
          )}
          <Field
            label="User"
            name="user"
            autocomplete="username"
            required
            autofocus
            disabled={isRedirecting.value}
          />
          <Field
            label="Password"
            name="password"
            type="password"
            autocomplete="current-password"
            required
            disabled={isRedirecting.value}
          />
          {prompt.field}
          {errorAlert}
          <button type="submit" class="primary" disabled={isBusy}>
            Log in
          </button>
          {hasSso.value && (
            <a
              href={`${server.value}/sign-in`}
              onClick={() => sessionStorage.setItem(ROUTE_STORAGE_KEY, location.hash)}
            >
              Use single sign-on
            </a>
          )}
        </Form>
      )}
    </dialog>
  );
}
