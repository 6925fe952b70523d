// `errorMessage` for the modules of the first load. The messages in errors.ts are loaded right after it.

import { registerPreload } from "../lazy";
import { ApiError, UnreachableError } from "./xenapi";

let errors: typeof import("./errors") | undefined;

const load = registerPreload(async () => (errors = await import("./errors")));
setTimeout(() => void load().catch(() => undefined)); // the preload tries again

/** The same as in errors.ts. Until that module is loaded, an API error is described by its code alone. */
export function errorMessage(error: unknown, label = ""): string {
  if (errors) return errors.errorMessage(error, label);
  if (error instanceof UnreachableError) return "The pool is not responding.";
  if (error instanceof ApiError) return error.code.toLowerCase().replaceAll("_", " ");
  throw error;
}
