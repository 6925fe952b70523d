// Forms and form fields. Props that a component does not use are passed on to its form, input or select element.

import { nameOf } from "./model/view";
import { useSignal } from "@preact/signals";
import type {
  ComponentChildren,
  FormHTMLAttributes,
  InputHTMLAttributes,
  SelectHTMLAttributes,
} from "preact";
import { useRef } from "preact/hooks";
import { errorMessage } from "./api/lazy-errors";
import { showFieldError, submittedForm } from "./field-errors";
import { Icon } from "./icon";
import { openOnKey } from "./open-on-key";
import { Notice } from "./severity";

/** The values submitted in a form. */
export class FormValues extends FormData {
  /** Return a field's value, or "" if the field does not exist. */
  text = (name: string): string => String(this.get(name) ?? "");
}

interface FormProps extends FormHTMLAttributes {
  /** Identifies the form for tests/e2e/test_web_ui_whole_forms.py, which needs a case for each kind. */
  kind: string;
  /** Receives the values. The form ignores further submissions until the result has settled. */
  onValues: (values: FormValues, form: HTMLFormElement) => Promise<unknown>;
}

/** A form that passes its values to `onValues` instead of submitting them. */
export function Form({ kind, onValues, ...rest }: FormProps) {
  const isSubmitting = useRef(false);

  function submit(event: SubmitEvent) {
    event.preventDefault();
    if (isSubmitting.current) return;
    const form = event.target as HTMLFormElement;
    const result = onValues(new FormValues(form, event.submitter), form);
    isSubmitting.current = true;
    void result.finally(() => (isSubmitting.current = false));
  }

  return <form {...rest} data-kind={kind} onSubmit={submit} />;
}

// The second click of a double click may come after a quick response, or hit a dialog that the first one has opened.
addEventListener(
  "click",
  (event) => {
    if (event.detail < 2 || !(event.target as Element).closest?.("form button")) return;
    event.preventDefault();
    event.stopPropagation();
  },
  true,
);

/**
 * A hook for actions whose errors are shown inside the form. Returns `runAction`, which waits for an action; `isBusy`;
 * and `errorAlert`, the rendered error of the last action, unless that error is shown beside a field.
 */
export function useFormAction() {
  const isBusy = useSignal(false);
  const text = useSignal("");

  async function runAction(action: Promise<unknown>): Promise<void> {
    isBusy.value = true;
    text.value = "";
    const form = submittedForm();
    await action
      .catch((error) => {
        if (!showFieldError(form, error)) text.value = errorMessage(error);
      })
      .finally(() => (isBusy.value = false));
  }

  return {
    runAction,
    isBusy: isBusy.value,
    errorAlert: text.value && (
      <Notice role="alert" tone="critical">
        {text}
      </Notice>
    ),
  };
}

interface EditFormProps {
  kind: string;
  label: string;
  /** Saves the values. The form stays open if the result is false. */
  save: (values: FormValues) => Promise<unknown>;
  /** Called after a successful save, and on Cancel. */
  onDone: () => void;
  saveLabel?: string;
  /** A further button, which removes the edited setting. The form stays open if the result of `run` is false. */
  removal?: { label: string; run: () => Promise<unknown> };
  children: ComponentChildren;
}

/** The form of a dialog, with Cancel and Save buttons. After an error, it shows the reason and keeps the input. */
export function EditForm({
  kind,
  label,
  save,
  onDone,
  saveLabel = "Save",
  removal,
  children,
}: EditFormProps) {
  const { runAction, isBusy, errorAlert } = useFormAction();
  const run = (action: Promise<unknown>) =>
    runAction(action.then((result) => result !== false && onDone()));
  return (
    <Form
      kind={kind}
      aria-label={label}
      aria-busy={isBusy}
      onValues={async (values) => isBusy || run(save(values))}
    >
      {children}
      <div class="buttons">
        {errorAlert}
        {removal && (
          <button type="button" class="danger" onClick={() => isBusy || run(removal.run())}>
            {removal.label}
          </button>
        )}
        <button type="button" onClick={onDone}>
          Cancel
        </button>
        <button type="submit" class="primary">
          {isBusy && <Icon name="spinner" />}
          {saveLabel}
        </button>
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

/** A checkbox whose children are its label. */
export function Checkbox({
  isWide,
  children,
  ...input
}: Omit<InputHTMLAttributes, "type" | "role" | "list"> & { isWide?: boolean }) {
  return (
    <label class={isWide ? "choice wide" : "choice"}>
      <input type="checkbox" {...input} />
      {children}
    </label>
  );
}

/** An option of a select element. */
export type Option = readonly [value: string, text: string, isDisabled?: boolean];

interface Choice {
  ref: string;
  name_label: string;
  location?: string;
  uuid?: string;
  SR?: string;
  resident_on?: string;
}

/**
 * Return one option per object, with its name (or else its location) as the text and its reference as the value. Equal
 * names are followed by the object's storage or host, or else by the start of its UUID.
 */
export function optionsOf(objects: Iterable<Choice>): Option[] {
  const all = [...objects];
  const textOf = ({ name_label, location = "" }: Choice) => name_label || location;
  const placeOf = (each: Choice) => nameOf(each.SR ?? each.resident_on ?? "");
  const groups = Map.groupBy(all, textOf);
  const places = new Map<string, Map<string, Choice[]>>();
  for (const [text, group] of groups)
    if (group.length > 1) places.set(text, Map.groupBy(group, placeOf));
  return all.map((each) => {
    const text = textOf(each);
    if (!places.has(text)) return [each.ref, text];
    const isAlone = places.get(text)!.get(placeOf(each))!.length === 1;
    return [each.ref, `${text} · ${(isAlone && placeOf(each)) || each.uuid?.slice(0, 8)}`];
  });
}

/** Render options. `initial` is the value that is preselected; the default is the first option. */
export function Options({ of, initial }: { of: Option[]; initial?: string }) {
  return (
    <>
      {of.map(([value, text, isDisabled]) => (
        <option
          key={value}
          value={value}
          disabled={isDisabled}
          selected={value === initial || undefined}
        >
          {text}
        </option>
      ))}
    </>
  );
}

type SelectProps = SelectHTMLAttributes & {
  options: Option[];
  initial?: string;
  onPick?: (value: string) => void;
};

export function Select({
  label,
  isWide,
  options,
  initial,
  onPick,
  ...list
}: Labelled & SelectProps) {
  return (
    <label class={isWide ? "wide" : undefined}>
      {label}
      <select {...list} onChange={(event) => onPick?.(event.currentTarget.value)}>
        <Options of={options} initial={initial} />
      </select>
    </label>
  );
}

/** A drop-down list whose selection triggers an action immediately. It always displays its label. */
export function ActionList({ label, options, onPick, ...list }: SelectProps & { label: string }) {
  function choose({ currentTarget: list }: { currentTarget: HTMLSelectElement }) {
    const selected = list.value;
    list.value = "";
    onPick?.(selected);
  }

  return (
    <select class="action-list" {...openOnKey} {...list} value="" onChange={choose}>
      <Options of={[["", `${label}…`], ...options]} />
    </select>
  );
}
