// Both the options of a write and its error have this type.

/** An `idempotencyKey` that stands for one write to a timeline, whatever its content: `{ once: "reply/42" }`. */
export interface OnceKey {
  once: string;
  /** Set by each call: true if it got the answer of an earlier one with other arguments, and wrote nothing. */
  differed?: boolean;
}
