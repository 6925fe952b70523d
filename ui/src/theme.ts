// The colour scheme. It follows the operating system until the user switches it; the browser remembers that choice.

import { signal } from "@preact/signals";

const STORAGE_KEY = "vmpool.theme";
const root = document.documentElement;
root.dataset.theme = localStorage.getItem(STORAGE_KEY) ?? "";

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** The number of changes of the colour scheme. A canvas must be redrawn after each. */
export const themeChanges = signal(0);
prefersDark.addEventListener("change", () => (themeChanges.value += 1));

/** Switch between light and dark. Switching to the scheme of the operating system follows that system again. */
export function toggleTheme(): void {
  const system = prefersDark.matches ? "dark" : "light";
  const next = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  root.dataset.theme = next === system ? "" : next;
  localStorage.setItem(STORAGE_KEY, root.dataset.theme);
  themeChanges.value += 1;
}
