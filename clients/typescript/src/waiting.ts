// Waits that a signal can end, and that leave no timer or listener behind.

import { TimeTierError } from "./errors.js";

const FIRST_PAUSE_MS = 100;
const LONGEST_PAUSE_MS = 3000;
const LONGEST_TIMER_MS = 2 ** 31 - 1; // a longer one fires at once

/** Return the result of `work`. Its failure, or none within `ms`, becomes "unavailable". `what` names it. */
export function within<T>(work: Promise<T>, what: string, ms: number, signal?: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const fail = (cause: unknown) => {
      if (signal?.aborted) reject(reasonOf(signal));
      else if (cause instanceof TimeTierError) reject(cause);
      else reject(new TimeTierError("unavailable", `${what} failed: ${cause}`, { cause }));
    };
    const cancel = setAlarm(() => fail(`nothing came for ${Math.round(ms)} ms`), ms, signal);
    work.then(resolve, fail).finally(cancel);
  });
}

/** Wait before another attempt. Pauses vary, since all clients of a gateway lose it at the same moment. */
export async function backOff(failures: number, atLeastMs = 0, signal?: AbortSignal): Promise<void> {
  const ms = Math.max(atLeastMs, Math.min(FIRST_PAUSE_MS * 2 ** failures, LONGEST_PAUSE_MS));
  await new Promise<void>((resolve) => setAlarm(resolve, ms * (1 + Math.random() / 2), signal));
  throwIfAborted(signal);
}

/** The signals of React Native have neither this method nor a reason. */
export function throwIfAborted(signal?: AbortSignal): void {
  if (signal?.aborted) throw reasonOf(signal);
}

function reasonOf(signal: AbortSignal): unknown {
  return signal.reason ?? Object.assign(new Error("the call was aborted"), { name: "AbortError" });
}

/** Call `action` after `ms`, or as soon as the signal is aborted. Return a function that cancels this. */
function setAlarm(action: () => void, ms: number, signal?: AbortSignal): () => void {
  const cancel = () => {
    clearTimeout(timer);
    signal?.removeEventListener("abort", ring);
  };
  const ring = () => {
    cancel();
    action();
  };
  const timer = setTimeout(ring, Math.min(ms, LONGEST_TIMER_MS));
  if (signal?.aborted) ring();
  else signal?.addEventListener("abort", ring);
  return cancel;
}
