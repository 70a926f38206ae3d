// The token of a store. It is kept in a closure, so that it does not show where a store is logged or serialized.

import { invalid, TimeTierError } from "./errors.js";
import type { ConnectOptions } from "./types.js";
import { within } from "./waiting.js";

/** The tokens of one user. `Store.renewToken` ends it, and begins another. */
export interface TokenSource {
  readonly isRenewable: boolean;
  /** Calls share the promise, so that many of them cause one renewal. */
  get(): Promise<string>;
  /** Forget a token that the gateway has refused. */
  discard(token: Promise<string>): void;
  /** Call `listener` at the end. Return a function that cancels this. */
  onEnd(listener: () => void): () => void;
  /** Fetch no more tokens: the function may now speak for another user. Return the source for later calls. */
  end(): TokenSource;
}

export function tokenSource(given: ConnectOptions["token"], silenceMs: number): TokenSource {
  if (typeof given !== "function") checkedToken(given);
  const listeners = new Set<() => void>();
  let current: Promise<string> | undefined;
  let hasEnded = false;

  async function ask(): Promise<string> {
    if (typeof given !== "function") return checkedToken(given);
    if (hasEnded) throw new TimeTierError("forbidden", "renewToken() was called before this write had a valid token");
    return checkedToken(await given());
  }

  return {
    isRenewable: typeof given === "function",
    get: () =>
      (current ??= within(ask(), "fetching a token", silenceMs).catch((error: unknown) => {
        current = undefined;
        throw error;
      })),
    discard(token) {
      if (current === token) current = undefined;
    },
    onEnd(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
    end() {
      hasEnded = true;
      for (const listener of listeners) listener();
      return tokenSource(given, silenceMs);
    },
  };
}

function checkedToken(token: unknown): string {
  if (typeof token === "string" && /^[!-~]+$/.test(token.trim())) return token.trim();
  throw invalid("token: pass the text of a token, or a function that returns it");
}
