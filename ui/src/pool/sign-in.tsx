// Asks for name and password. What the page showed before stays behind it.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { adoptSession, callAs, connection, MustEnrol, originOf, server, session, signIn, Unreachable } from "../api/xenapi";
import { Field, Form, useWork, type Values } from "../form";
import { codeIn, EnrolSteps, useCodePrompt, type Secret } from "./enrol";

/** Where the browser comes back to after it has been at the sign-in service; /sign-in/done reads it. */
const STORED_PLACE = "vmpool.place";

export function SignIn() {
  const { carryOut, isBusy, problem } = useWork();
  const hasService = useSignal(false);
  const isLeaving = useSignal(false);
  const prompt = useCodePrompt();
  const enrolment = useSignal<{ ref: string; secret: Secret } | null>(null);
  const dialog = useRef<HTMLDialogElement>(null);

  useEffect(() => {
    dialog.current?.showModal();
    void lookAround();
  }, []);

  /** Whether the pool has a sign-in service. A standby cannot serve anybody: its page goes to the leader's, while nothing is open or typed here. */
  async function lookAround() {
    const health = await fetch(`${server.peek()}/health`).then((answer) => answer.json(), () => ({})); // the sign-in itself will tell
    hasService.value = health.has_sign_in === true;
    const isUntouched = [...(dialog.current?.querySelectorAll("input") ?? [])].every((input) => !input.value);
    if (!health.is_leader && health.leader && session.peek() === "" && connection.peek() === "" && isUntouched) leaveFor(originOf(health.leader));
  }

  function leaveFor(origin: string) {
    isLeaving.value = true;
    location.assign(`${origin}/ui/${location.hash}`);
  }

  async function enter(values: Values) {
    try {
      await prompt.attempt(signIn(values.text("user"), values.text("password"), codeIn(values)));
    } catch (error) {
      if (error instanceof MustEnrol) {
        enrolment.value = { ref: error.ref, secret: await callAs<Secret>(error.ref, "session.begin_totp_enrolment", values.text("password")) };
        return;
      }
      // A browser that does not trust the leader's certificate yet asks for that only on its page.
      if (error instanceof Unreachable && server.peek() !== location.origin && connection.peek() === "") leaveFor(server.peek());
      else throw error;
    }
  }

  const begun = enrolment.value;
  return (
    // Chromium closes it at the second Escape all the same, but for `closedby`, which other browsers do not know yet.
    <dialog ref={dialog} class="sign-in" closedby="none" onCancel={(event) => event.preventDefault()} aria-labelledby={begun ? "enrol-title" : "sign-in-title"}>
      {begun && <EnrolSteps sessionRef={begun.ref} begun={begun.secret} onEnd={() => adoptSession(begun.ref)} onCancel={() => (enrolment.value = null)} />}
      {!begun && <Form onSend={(values) => carryOut(enter(values))}>
        <h1 id="sign-in-title">vmpool</h1>
        {connection.value !== "" && <p>Your session has ended. Sign in again to go on where you were.</p>}
        <Field label="User" name="user" autocomplete="username" required autofocus disabled={isLeaving.value} />
        <Field label="Password" name="password" type="password" autocomplete="current-password" required disabled={isLeaving.value} />
        {prompt.field}
        {problem}
        <button class="primary" disabled={isBusy}>Sign in</button>
        {hasService.value && (
          <a href={`${server.value}/sign-in`} onClick={() => sessionStorage.setItem(STORED_PLACE, location.hash)}>
            Use single sign-on
          </a>
        )}
      </Form>}
    </dialog>
  );
}
