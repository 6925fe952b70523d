// Forms and their fields. What a component does not name goes to its form, input or list.

import { useSignal } from "@preact/signals";
import type { ComponentChildren, FormHTMLAttributes, InputHTMLAttributes, SelectHTMLAttributes } from "preact";
import { explain } from "./api/errors";
import { opensFirst } from "./opens-first";

/** What somebody has written into a form. */
export class Values extends FormData {
  /** "" for a field that is not there. */
  text = (name: string): string => String(this.get(name) ?? "");
}

type Send = (values: Values, form: HTMLFormElement) => unknown;

export function Form({ onSend, ...rest }: FormHTMLAttributes & { onSend: Send }) {
  function submit(event: SubmitEvent) {
    event.preventDefault();
    const form = event.target as HTMLFormElement;
    onSend(new Values(form, event.submitter), form);
  }

  return <form {...rest} onSubmit={submit} />;
}

/** For work whose failure is shown in its form: `problem` is what went wrong the last time. */
export function useWork() {
  const isBusy = useSignal(false);
  const text = useSignal("");

  async function carryOut(work: Promise<unknown>): Promise<void> {
    isBusy.value = true;
    text.value = "";
    await work.catch((error) => (text.value = explain(error))).finally(() => (isBusy.value = false));
  }

  return { carryOut, isBusy: isBusy.value, problem: text.value && <p role="alert" class="problem">{text}</p> };
}

/** Changes an object, in the place of what is shown of that; it ends once all is saved. */
export function EditForm(form: { label: string; save: (values: Values) => Promise<unknown>; onEnd: () => void; children: ComponentChildren }) {
  const { carryOut, problem } = useWork();
  return (
    <Form class="settings" aria-label={form.label} onSend={(values) => carryOut(form.save(values).then(form.onEnd))}>
      {form.children}
      {problem}
      <div class="buttons">
        <button type="button" onClick={form.onEnd}>Cancel</button>
        <button class="primary">Save</button>
      </div>
    </Form>
  );
}

type Labelled = { label: string; isWide?: boolean };

export function Field({ label, isWide, ...input }: Labelled & InputHTMLAttributes) {
  return (
    <label class={isWide ? "wide" : undefined}>
      {label}
      <input {...input} />
    </label>
  );
}

/** A box to tick; its children say what for. */
export function Choice({ isWide, children, ...input }: Omit<InputHTMLAttributes, "type" | "role" | "list"> & { isWide?: boolean }) {
  return (
    <label class={isWide ? "choice wide" : "choice"}>
      <input type="checkbox" {...input} />
      {children}
    </label>
  );
}

/** The value of an option, its text, and whether it cannot be chosen. */
export type Option = readonly [value: string, text: string, isDisabled?: boolean];

/** Objects to choose from by their names; the values are their references. */
export const optionsOf = (things: Iterable<{ ref: string; name_label: string; location?: string }>): Option[] =>
  [...things].map(({ ref, name_label, location = "" }) => [ref, name_label || location]);

/** `initial` is the one that is chosen at first; else the first is. */
export function Options({ of, initial }: { of: Option[]; initial?: string }) {
  return <>{of.map(([value, text, isDisabled]) => <option key={value} value={value} disabled={isDisabled} selected={value === initial || undefined}>{text}</option>)}</>;
}

type List = SelectHTMLAttributes & { options: Option[]; initial?: string; onChoose?: (value: string) => void };

export function Select({ label, isWide, options, initial, onChoose, ...list }: Labelled & List) {
  return (
    <label class={isWide ? "wide" : undefined}>
      {label}
      <select {...list} onChange={(event) => onChoose?.(event.currentTarget.value)}><Options of={options} initial={initial} /></select>
    </label>
  );
}

/** A list whose choice is carried out at once; before and after that, it says what it is for. */
export function ActionList({ label, options, onChoose, ...list }: List & { label: string }) {
  function choose({ currentTarget: list }: { currentTarget: HTMLSelectElement }) {
    const chosen = list.value;
    list.value = "";
    onChoose?.(chosen);
  }

  return <select {...opensFirst} {...list} value="" onChange={choose}><Options of={[["", `${label}…`], ...options]} /></select>;
}
