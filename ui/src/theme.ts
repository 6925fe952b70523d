// The colour scheme. It follows the operating system until the user switches it; the browser remembers that choice.

const STORAGE_KEY = "vmpool.theme";
const root = document.documentElement;
root.dataset.theme = localStorage.getItem(STORAGE_KEY) ?? "";

/** Switch between light and dark. Switching to the scheme of the operating system follows that system again. */
export function toggleTheme(): void {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  root.dataset.theme = next === system ? "" : next;
  localStorage.setItem(STORAGE_KEY, root.dataset.theme);
}
