// A button for a VM operation. If the operation is unavailable, the button is greyed out and shows the reason,
// preferring the pool's own error.

import { useSignal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { errorMessage } from "../api/errors";
import { pastRecords } from "../api/live";
import type { Vm } from "../api/records";
import { call } from "../api/xenapi";
import { showDialog } from "../dialog";
import { whyUnavailable, type OfferedOperation } from "./actions";

interface Props {
  vm: Vm;
  operation: OfferedOperation;
  onClick?: () => void;
  class?: string;
  label?: string;
  children: ComponentChildren;
}

export function OperationButton({ vm, operation, onClick, class: style, label, children }: Props) {
  const poolReason = useSignal("");
  const disabledReason = whyUnavailable(vm, operation);

  async function fetchReason() {
    if (!disabledReason || pastRecords.value) return;
    poolReason.value = await call("VM.assert_operation_valid", vm.ref, operation).then(
      () => "",
      errorMessage,
    );
  }

  /** Show the reason in a dialog when the button is clicked anyway, because phones have no tooltips. */
  async function showReason() {
    await fetchReason();
    await showDialog({
      title: "Operation unavailable",
      detail: poolReason.value || disabledReason,
      confirmLabel: "Close",
      isNotice: true,
    });
  }

  // Use aria-disabled instead of `disabled`, so that keyboard users can reach the reason.
  return (
    <button
      type={onClick ? "button" : "submit"}
      class={style}
      aria-label={label}
      aria-disabled={disabledReason !== ""}
      title={disabledReason && (poolReason.value || disabledReason)}
      onClick={(event) => {
        if (!disabledReason) return onClick?.();
        event.preventDefault();
        void showReason();
      }}
      onPointerEnter={fetchReason}
      onFocus={fetchReason}
    >
      {children}
    </button>
  );
}
