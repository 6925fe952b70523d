// A form field for a number within a range.

export function NumberField(field: {
  label: string;
  name: string;
  value: number;
  min: number;
  max?: number;
  step?: string;
  disabledReason?: string;
}) {
  return (
    <label title={field.disabledReason}>
      {field.label}
      <input
        type="number"
        name={field.name}
        defaultValue={String(Number(field.value.toFixed(2)))}
        min={field.min}
        max={field.max}
        step={field.step ?? "any"}
        readOnly={!!field.disabledReason}
        required
      />
    </label>
  );
}
