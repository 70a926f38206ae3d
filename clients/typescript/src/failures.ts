// What a failed request means: its cause, and whether a write may have been applied.

import { CODES, isTransient, TimeTierError } from "./errors.js";
import { errorOf, type Problem } from "./wire.js";

const NO_CONNECTION = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ConnectionRefused)$/;
const BAD_CERTIFICATE = /CERT|UNABLE_TO_VERIFY/;

/** The errors of attempts that surely had no effect: they reached no gateway, or were over a limit. */
export const unapplied = new WeakSet<object>();

/** Return the error for a `fetch` that has failed. Runtimes hide the reason in `cause`, and browsers keep it secret. */
export function failureOfFetch(cause: unknown, url: string): TimeTierError {
  type Cause = { message?: string; code?: unknown; cause?: Cause; errors?: Cause[] };
  const chain: Cause[] = [];
  for (let one = cause as Cause | undefined; one && chain.length < 5; one = one.cause ?? one.errors?.[0])
    chain.push(one);
  const has = (pattern: RegExp) => chain.some((one) => pattern.test(String(one.code)));
  let reason = chain
    .map((one) => one.message ?? String(one))
    .filter(Boolean)
    .join(": ");
  if (has(BAD_CERTIFICATE)) {
    return new TimeTierError("invalid_request", `the certificate of ${url} is not trusted: ${reason}`, { cause });
  }
  const origin = globalThis.location?.origin;
  if (origin && !`${url}/`.startsWith(`${origin}/`) && chain.length === 1) {
    reason += `. If the gateway runs, check that gateway.cors_origins has ${origin}`;
  }
  const error = new TimeTierError("unavailable", `a request to ${url} failed: ${reason}`, { cause });
  if (has(NO_CONNECTION)) unapplied.add(error);
  return error;
}

export function refusalOf({ status, headers }: Response, body: string, isWrite: boolean): TimeTierError {
  const error = errorOf(problemIn(body) ?? problemOfProxy(status));
  const seconds = Number(headers.get("Retry-After"));
  if (seconds > 0) error.retryAfterMs ??= 1000 * seconds;
  const isResent = headers.has("Request-Resent"); // by a proxy, whose other copy may yet be applied
  if (status === 429 && !isResent) unapplied.add(error);
  if (isWrite && isResent && !isTransient(error)) return new TimeTierError("unavailable", error.message);
  return error;
}

/** Return the error of a write of which some attempt may have been applied. */
export function afterDoubt(last: TimeTierError, ifVersion = -1): TimeTierError {
  // Only the timeline's log speaks for all attempts. It knows the key, and never returns to a version that it has
  // passed. But it may yet reach an `ifVersion` that lies ahead.
  const isPassed = last.code === "version_conflict" && (last.version ?? -1) > ifVersion;
  if (isPassed || ["item_exists", "key_reused", "outcome_unknown"].includes(last.code)) return last;
  if (last.code === "write_many") {
    last.errors &&= last.errors.map((one) => one && afterDoubt(one));
    last.message = "some items may not have been written: `errors` has the outcome of each";
    return last;
  }
  const message = `${last.message}. The write may have been applied: repeat it with this error's idempotencyKey`;
  const error = new TimeTierError("outcome_unknown", message, { cause: last });
  if (last.retryAfterMs) error.retryAfterMs = last.retryAfterMs;
  return error;
}

function problemIn(body: string): Problem | undefined {
  try {
    const found = JSON.parse(body);
    return CODES.includes(found.code) ? found : undefined; // other servers have JSON with a `code`, too
  } catch {
    return undefined;
  }
}

/** A proxy's page is not quoted: it may show the request's headers. */
function problemOfProxy(status: number): Problem {
  const message = `${status ? `status ${status}` : "a redirect"} from a proxy, or another server than a gateway`;
  if (status >= 500 || status === 408 || status === 429) return { code: "unavailable", message };
  if (status === 413) return { code: "too_large", message: `${message}: the request is too large for it` };
  const isRefusal = [401, 403, 407].includes(status);
  const advice = isRefusal ? "it refuses the request by its own rules" : "check the URL (redirects are not followed)";
  return { code: "invalid_request", message: `${message}: ${advice}` };
}
