// A button that opens a form in a dialog. If an action of the form fails, the dialog shows the reason and keeps the input.

import type { Permission } from "./api/methods";
import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect } from "preact/hooks";
import { pastRecords } from "./api/live";
import { dismissAt } from "./api/tasks";
import { useDialog } from "./dialog";
import { Icon, IconButton, type IconName } from "./icon";
import { RequirePermission } from "./require-permission";
import { Notices } from "./toasts";
import { Boundary } from "./boundary";

interface Props {
  /** The label of the button, and by default the title of the dialog. */
  label: string;
  title?: string;
  /** The API method that the form calls. */
  method: Permission;
  icon?: IconName;
  /** Whether the button shows only its icon. */
  isCompact?: boolean;
  isWide?: boolean;
  isPrimary?: boolean;
  /** Renders the form. Receives a function that closes the dialog, and a Cancel button. */
  children: (close: () => void, cancel: ComponentChildren) => ComponentChildren;
}

/** The props of a form in a dialog. */
export interface FormControls {
  close: () => void;
  cancel: ComponentChildren;
}

export function FormDialog({
  label,
  title = label,
  method,
  icon,
  isCompact,
  isWide,
  isPrimary,
  children,
}: Props) {
  const isOpen = useSignal(false);
  const close = () => {
    isOpen.value = false;
  };
  const button = { disabled: !!pastRecords.value, onClick: () => (isOpen.value = true) };
  return (
    <>
      <RequirePermission method={method}>
        {icon && isCompact ? (
          <IconButton icon={icon} label={label} {...button} />
        ) : (
          <button type="button" class={isPrimary ? "primary" : undefined} {...button}>
            {icon && <Icon name={icon} />}
            {label}…
          </button>
        )}
      </RequirePermission>
      {isOpen.value && !pastRecords.value && (
        <Modal title={title} isWide={isWide} onClose={close}>
          {children(
            close,
            <button type="button" onClick={close}>
              Cancel
            </button>,
          )}
        </Modal>
      )}
    </>
  );
}

/** A modal dialog. With `isConfirmation`, the errors of its action appear where the dialog was opened. */
export function Modal({
  title,
  isWide,
  isConfirmation,
  onClose,
  children,
}: {
  title: string;
  isWide?: boolean;
  isConfirmation?: boolean;
  onClose: () => void;
  children: ComponentChildren;
}) {
  const dialog = useDialog(onClose);
  const place = useId();
  useLayoutEffect(() => () => dismissAt(place), []);
  return (
    <dialog
      ref={dialog}
      class={`${isWide ? "wide" : ""} ${isConfirmation ? "confirmation" : ""}`}
      aria-label={title}
      data-place={place}
      onClose={onClose}
    >
      <h2>{title}</h2>
      <Notices place={place} />
      <Boundary>{children}</Boundary>
    </dialog>
  );
}
