// The client's error, and which ones are worth another attempt.

import type { OnceKey } from "./keys.js";

export const CODES = [
  "invalid_request",
  "rejected",
  "unauthorized",
  "forbidden",
  "no_item",
  "no_route",
  "wrong_method",
  "slow_request",
  "version_conflict",
  "item_exists",
  "expired",
  "too_large",
  "bad_range",
  "key_reused",
  "bad_value",
  "rate_limited",
  "write_many",
  "corrupt",
  "internal",
  "unavailable",
  "outcome_unknown",
] as const;

export type ErrorCode = (typeof CODES)[number];

const BRAND = Symbol.for("timetier.error");

export class TimeTierError extends Error {
  /** A program may have two copies of this class: one from `import`, and one from `require`. */
  static override [Symbol.hasInstance](value: unknown): value is TimeTierError {
    return this === TimeTierError
      ? BRAND in Object(value)
      : Object.prototype.isPrototypeOf.call(this.prototype, value!);
  }

  get [BRAND](): true {
    return true;
  }

  override name = "TimeTierError";
  /** Of a conflict: a version that the timeline has reached. Of `key_reused`: that of the key's write. */
  declare version?: number;
  /** Of `too_large`: the limit that was exceeded. */
  declare limit?: number;
  /** Of `expired`: the earliest timestamp that the timeline takes at present. */
  declare expiredBefore?: bigint;
  /**
   * The item whose time or value is the reason. `index`: its place in a call of many. In `errors`, an item is at fault
   * itself if its error has its own index; the others of its timeline have the error of the first such one.
   */
  declare item?: { owner: string | Uint8Array; timestamp: bigint; id: string | Uint8Array; index?: number };
  declare retryAfterMs?: number;
  /** Of a call that failed in part: for each item its error, or null if it succeeded. */
  declare errors?: (TimeTierError | null)[];
  /** Of `getMany` and `timelines`, if they failed in part: for each address or owner its result, or else undefined. */
  declare results?: unknown[];
  /** A group that is down, such as "storage group 2". A read is not retried then. */
  declare group?: string;
  /** Of a write: repeat the call with this key, and it is still applied once. */
  declare idempotencyKey?: string | OnceKey;

  constructor(
    readonly code: ErrorCode,
    message: string,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }
}

const TRANSIENT: ErrorCode[] = ["unavailable", "outcome_unknown", "rate_limited", "slow_request"];

export function isTransient(error: TimeTierError): boolean {
  return TRANSIENT.includes(error.code) || (error.errors ?? []).some((one) => one !== null && isTransient(one));
}

export function invalid(message: string): TimeTierError {
  return new TimeTierError("invalid_request", message);
}

/** Throw if any options are left over. Types don't stop JavaScript from misspelling a condition. */
export function refuseOthers(others: object): void {
  const [name] = Object.keys(others);
  if (name !== undefined) throw invalid(`this call has no option \`${name}\``);
}
