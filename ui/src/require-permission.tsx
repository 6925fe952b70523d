// Disables the enclosed controls, with the reason as a tooltip, if the user's role does not permit an API method.

import type { Permission } from "./api/methods";
import type { ComponentChildren } from "preact";
import { permissionError } from "./api/role";

/** Disable the enclosed controls, with the reason as a tooltip, if the user's role forbids the API method `method`. */
export function RequirePermission({
  method,
  children,
}: {
  method: Permission;
  children: ComponentChildren;
}) {
  const reason = permissionError(method);
  return (
    <fieldset class="permission" disabled={reason !== ""} title={reason || undefined}>
      {children}
    </fieldset>
  );
}
