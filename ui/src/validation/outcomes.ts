// The outcomes of a validation's checks, and the rule that decides whether a validation has passed.

/** The outcomes, in the order in which the report lists them. */
export const OUTCOMES = ["failed", "skipped", "passed"] as const;
export type Outcome = (typeof OUTCOMES)[number];

/** The number of checks with each outcome. `pool.last_validation` has the numbers as text, or is empty. */
export type Counts = Partial<Record<Outcome, number | string>>;

/** Return whether no check has failed and at least one has passed. Skipped checks prove nothing. */
export const hasPassed = ({ failed, passed }: Counts): boolean =>
  Number(failed) === 0 && Number(passed) > 0;
