// Asks for name and password. What the page showed before stays behind it.

import { useSignal } from "@preact/signals";
import { useEffect, useRef } from "preact/hooks";
import { connection, originOf, server, session, signIn, Unreachable } from "../api/xenapi";
import { Field, Form, useWork, type Values } from "../form";

/** Where the browser comes back to after it has been at the sign-in service; /sign-in/done reads it. */
const STORED_PLACE = "vmpool.place";

export function SignIn() {
  const { carryOut, isBusy, problem } = useWork();
  const hasService = useSignal(false);
  const isLeaving = useSignal(false);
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
      await signIn(values.text("user"), values.text("password"));
    } catch (error) {
      // A browser that does not trust the leader's certificate yet asks for that only on its page.
      if (error instanceof Unreachable && server.peek() !== location.origin && connection.peek() === "") leaveFor(server.peek());
      else throw error;
    }
  }

  return (
    // Chromium closes it at the second Escape all the same, but for `closedby`, which other browsers do not know yet.
    <dialog ref={dialog} class="sign-in" closedby="none" onCancel={(event) => event.preventDefault()} aria-labelledby="sign-in-title">
      <Form onSend={(values) => carryOut(enter(values))}>
        <h1 id="sign-in-title">vmpool</h1>
        {connection.value !== "" && <p>Your session has ended. Sign in again to go on where you were.</p>}
        <Field label="User" name="user" autocomplete="username" required autofocus disabled={isLeaving.value} />
        <Field label="Password" name="password" type="password" autocomplete="current-password" required disabled={isLeaving.value} />
        {problem}
        <button class="primary" disabled={isBusy}>Sign in</button>
        {hasService.value && (
          <a href={`${server.value}/sign-in`} onClick={() => sessionStorage.setItem(STORED_PLACE, location.hash)}>
            Use single sign-on
          </a>
        )}
      </Form>
    </dialog>
  );
}
