// Shows the reason why a form was refused beside the field that caused it, and moves the focus there.
//
// This works for every field inside a label, for the pool's errors and for the browser's own validation. The message is
// added to the document directly, so that no form needs state for it.

import { errorMessage } from "./api/lazy-errors";
import { ApiError } from "./api/xenapi";
import { lookUp } from "./untrusted";

type Control = HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement;

/** The names of the fields that an error concerns, for errors whose parameters do not name a field. */
const FIELDS_BY_CODE: Record<string, string[]> = {
  MAC_DOES_NOT_EXIST: ["bond"],
  MAC_INVALID: ["mac"],
  MAC_STILL_EXISTS: ["mac"],
  MEMORY_CONSTRAINT_VIOLATION: ["memory"],
  PIF_BOND_NEEDS_MORE_MEMBERS: ["bond"],
  PIF_VLAN_EXISTS: ["tag"],
  SR_FULL: ["size", "disk"],
  SUBJECT_ALREADY_EXISTS: ["name"],
};
/** The errors whose first two parameters are a field and its value, or a map and its key. */
const VALUE_ERRORS = ["INVALID_VALUE", "VALUE_NOT_SUPPORTED"];

let lastSubmitted: HTMLFormElement | undefined;

/** Return the form that the user has submitted last, if it is still shown. */
export const submittedForm = () => (lastSubmitted?.isConnected ? lastSubmitted : undefined);

/** Show an error beside the field of `form` that it concerns. Returns false if there is no such field. */
export function showFieldError(form: HTMLFormElement | undefined, error: unknown): boolean {
  if (!form?.isConnected || !(error instanceof ApiError)) return false;
  const controls = [
    ...form.querySelectorAll<Control>("label :is(input, select, textarea):enabled"),
  ];
  const [field = "", value = ""] = VALUE_ERRORS.includes(error.code) ? error.parameters : [];
  const path = field.split(" ")[0]!; // a remark may follow the name
  const names = lookUp(FIELDS_BY_CODE, error.code) ?? [path, path.split(":").at(-1), value];
  const withValue = controls.filter(
    (each) => each.value && (each.value === value || value.startsWith(`${each.value} (`)),
  );
  const control =
    controls.find(({ name }) => name && names.includes(name)) ??
    (withValue.length === 1 ? withValue[0] : undefined);
  const label = [...(control?.closest("label")?.childNodes ?? [])].find((x) => x instanceof Text);
  if (control) mark(control, errorMessage(error, label?.data.trim()));
  return !!control;
}

function mark(control: Control, message: string): void {
  clear(control.closest("label")!);
  const text = Object.assign(document.createElement("span"), {
    className: "field-error problem",
    textContent: message,
  });
  text.setAttribute("role", "alert");
  control.setAttribute("aria-invalid", "true");
  control.closest("label")!.append(text);
  const section = control.closest("details");
  if (section) section.open = true;
  control.form?.querySelector<Control>("[aria-invalid]")?.focus();
}

function clear(scope: Element): void {
  for (const text of scope.querySelectorAll(".field-error")) text.remove();
  for (const control of scope.querySelectorAll("[aria-invalid]"))
    control.removeAttribute("aria-invalid");
}

addEventListener(
  "submit",
  (event) => {
    lastSubmitted = event.target as HTMLFormElement;
    clear(lastSubmitted);
  },
  true,
);
addEventListener(
  "input",
  (event) => {
    const label = (event.target as Element).closest("label");
    if (label) clear(label);
  },
  true,
);
addEventListener(
  "invalid",
  (event) => {
    const control = event.target as Control;
    if (!control.closest("label")) return;
    event.preventDefault();
    mark(
      control,
      (control.validity.valueMissing && "A value is required.") ||
        (control.validity.patternMismatch && control.title) ||
        control.validationMessage,
    );
  },
  true,
);
