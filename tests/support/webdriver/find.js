// Finds elements as Playwright's locators do. `find(steps)` applies each step, a kind and its arguments, in turn.
const ROLES = {
  button: "button, [role=button]",
  checkbox: "input[type=checkbox]",
  combobox: "select",
  complementary: "aside",
  dialog: "dialog[open]",
  form: "form[aria-label], form[aria-labelledby]",
  link: "a[href]",
  listitem: "li",
  navigation: "nav",
  region: "section[aria-label], section[aria-labelledby], [role=region]",
  row: "tr",
  searchbox: "input[type=search]",
  table: "table",
  textbox: "input:is(:not([type]), [type=text]):not([list]), textarea",
};

const isShown = (element) => {
  const box = element.getBoundingClientRect();
  return element.checkVisibility({ visibilityProperty: true }) && box.width > 0 && box.height > 0;
};
const isDisabled = (element) => element.matches(":disabled, [aria-disabled=true]");
const tidy = (text) => text.replace(/[\s\u200b]+/g, " ").trim();
function fits(text, wanted, isExact) {
  if (wanted.pattern) return new RegExp(wanted.pattern).test(tidy(text));
  return isExact ? tidy(text) === tidy(wanted) : tidy(text).toLowerCase().includes(tidy(wanted).toLowerCase());
}

/** The text that a screen reader announces for a node. A list's options are not part of its name. */
function spoken(node) {
  if (node.nodeType === Node.TEXT_NODE) return node.data;
  if (node.nodeType !== Node.ELEMENT_NODE || node.matches("select, [aria-hidden=true]")) return "";
  const isInline = getComputedStyle(node).display.startsWith("inline");
  const text = node.getAttribute("aria-label") ?? [...node.childNodes].map(spoken).join("");
  return isInline ? text : ` ${text} `;
}

function labelsOf(element) {
  const ids = element.getAttribute("aria-labelledby");
  if (ids) return ids.split(" ").map((id) => document.getElementById(id)?.textContent ?? "");
  if (element.hasAttribute("aria-label")) return [element.getAttribute("aria-label")];
  return [...(element.labels ?? [])].map(spoken);
}

const nameOf = (element) => labelsOf(element).join(" ") || spoken(element).trim() || element.title;
const within = (roots, selector) => {
  const found = new Set(roots.flatMap((root) => [...root.querySelectorAll(selector)]));
  return roots.length < 2 ? [...found] : [...document.querySelectorAll(selector)].filter((element) => found.has(element));
};
const hasText = (element, wanted, isExact) => fits(element.textContent, wanted, isExact);

const KINDS = {
  css: (from, selector) => within(from, selector),
  role: (from, role, name, isExact) =>
    within(from, ROLES[role]).filter((element) => isShown(element) && (name === null || fits(nameOf(element), name, isExact))),
  label: (from, text, isExact) => within(from, "*").filter((element) => labelsOf(element).some((label) => fits(label, text, isExact))),
  placeholder: (from, text, isExact) => within(from, "[placeholder]").filter((element) => fits(element.placeholder, text, isExact)),
  text: (from, text, isExact) =>
    [...new Set([...from.filter((scope) => scope !== document), ...within(from, ":not(script, style, head, head *)")])].filter(
      (element) => hasText(element, text, isExact) && ![...element.children].some((child) => hasText(child, text, isExact)),
    ),
  saying: (from, text) => from.filter((element) => hasText(element, text, false)),
  having: (from, steps) => from.filter((element) => find(steps, [element]).length > 0),
  nth: (from, index) => from.slice(index, index + 1 || undefined),
};

function find(steps, from = [document]) {
  return steps.reduce((found, [kind, ...wanted]) => KINDS[kind](found, ...wanted), from);
}
