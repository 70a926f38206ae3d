// Requests to the gateways behind one URL: the token, time-outs, and retries under one idempotency key.

import { CODES, invalid, isTransient, TimeTierError } from "./errors.js";
import type { ConnectOptions, Warning, WriteOptions } from "./types.js";
import { backOff, within } from "./waiting.js";
import { errorOf, hexOf, queryOf, type Problem } from "./wire.js";

const SLOWEST_BYTES_PER_MS = 16; // fetch does not show an upload's progress, so it gets time by its size

interface Request {
  method: string;
  path: string;
  headers?: Record<string, string>;
  body?: string | Uint8Array<ArrayBuffer>;
  signal?: AbortSignal;
}

/** Options that are not named here go into the query. */
type Options = WriteOptions & { ifAbsent?: boolean; [parameter: string]: unknown };

export class Transport {
  readonly #url: string;
  readonly #options: Required<ConnectOptions>;
  #token: Promise<string> | undefined; // shared, so that many calls cause one renewal

  constructor(url: string | URL, options: ConnectOptions) {
    this.#url = baseOf(url);
    this.#options = {
      token: typeof options.token === "function" ? options.token : checkedToken(options.token),
      retryMs: options.retryMs ?? 30_000,
      silenceMs: options.silenceMs ?? 45_000,
      onWarning: options.onWarning ?? ((warning) => console.warn(`TimeTier: ${warning.message}`)),
      fetch: options.fetch ?? ((url, init) => fetch(url, init)),
    };
  }

  /** Make a call that may be repeated without a key. */
  async call<T>(method: string, path: string, { signal, ...query }: Options, body?: object): Promise<T> {
    const request = { method, path: path + queryOf(query), body: body && JSON.stringify(body), signal };
    return this.retry(() => this.#attempt<T>(request), signal);
  }

  /** Make a call whose attempts share a key. It never ends in `;first`: browsers and proxies resend requests, too. */
  async write<T>(method: string, path: string, options: Options, content?: object): Promise<T> {
    const { signal, idempotencyKey = newKey(), ifVersion, ifAbsent, ...query } = options;
    if (typeof idempotencyKey !== "string" || !/^[!-:<-~]{1,255}$/.test(idempotencyKey)) {
      throw invalid("idempotencyKey: pass 1 to 255 visible ASCII characters without `;`");
    }
    const headers: Record<string, string> = { "Idempotency-Key": idempotencyKey };
    if (ifVersion !== undefined) headers["If-Match"] = `"${ifVersion}"`;
    if (ifAbsent) headers["If-None-Match"] = "*";
    // A copy: if the caller reused its buffer, a retry would be another write.
    const body = content instanceof Uint8Array ? new Uint8Array(content) : content && JSON.stringify(content);
    const request = { method, path: path + queryOf(query), headers, body, signal };

    let isInDoubt = false;
    const attempt = () =>
      this.#attempt<T & { warnings?: Warning[] }>(request).catch((error: unknown) => {
        isInDoubt ||= error instanceof TimeTierError && isTransient(error);
        throw error;
      });
    const result = await this.retry(attempt, signal).catch((error: unknown) => {
      if (!(error instanceof TimeTierError)) throw error;
      throw Object.assign(isInDoubt ? afterDoubt(error, ifVersion) : error, { idempotencyKey });
    });
    for (const warning of result.warnings ?? []) this.#options.onWarning(warning);
    return result;
  }

  /** Repeat `attempt` for `retryMs`. That counts from the first failure, which may have taken longer by itself. */
  async retry<T>(attempt: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    let deadline: number | undefined;
    for (let failures = 0; ; failures++) {
      try {
        return await attempt();
      } catch (error) {
        const now = performance.now();
        deadline ??= now + this.#options.retryMs;
        if (!this.mayRetry(error) || now + (error.retryAfterMs ?? 0) >= deadline) throw error;
        await backOff(failures, error.retryAfterMs, signal);
      }
    }
  }

  mayRetry(error: unknown): error is TimeTierError {
    if (!(error instanceof TimeTierError)) return false;
    return isTransient(error) || (error.code === "unauthorized" && typeof this.#options.token === "function");
  }

  /** Send a request once, and yield the text of its response as it arrives. Time runs only while the caller waits. */
  async *stream({ method, path, headers, body, signal }: Request): AsyncGenerator<string, void> {
    signal?.throwIfAborted();
    const { fetch, silenceMs } = this.#options;
    const what = `a request to ${this.#url}`;
    const token = (this.#token ??= this.#newToken());
    headers = { ...headers, Authorization: `Bearer ${await within(token, "fetching a token", Infinity, signal)}` };
    if (body !== undefined)
      headers["Content-Type"] = `application/${typeof body === "string" ? "json" : "octet-stream"}`;

    const connection = new AbortController();
    let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
    try {
      const sent = fetch(`${this.#url}/v1${path}`, {
        method,
        headers,
        body,
        redirect: "manual",
        signal: connection.signal,
      });
      const response = await within(sent, what, silenceMs + (body?.length ?? 0) / SLOWEST_BYTES_PER_MS, signal);
      if (response.status === 401 && this.#token === token) this.#token = undefined;
      if (!response.ok || !response.body)
        throw refusalOf(response, await within(response.text(), what, silenceMs, signal));
      reader = response.body.getReader();
      const decoder = new TextDecoder();
      for (;;) {
        const { done, value } = await within(reader.read(), what, silenceMs, signal);
        if (done) return;
        yield decoder.decode(value, { stream: true });
      }
    } finally {
      if (reader)
        reader.cancel().catch(() => {}); // it fails if the connection is broken already
      else connection.abort();
    }
  }

  async #attempt<T>(request: Request): Promise<T> {
    let body = "";
    for await (const piece of this.stream(request)) body += piece;
    try {
      return JSON.parse(body);
    } catch {
      throw new TimeTierError("unavailable", `the response of ${this.#url} is cut off, or not a gateway's`);
    }
  }

  #newToken(): Promise<string> {
    const { token, silenceMs } = this.#options;
    const fetched = (async () => checkedToken(typeof token === "function" ? await token() : token))();
    return within(fetched, "fetching a token", silenceMs).catch((error: unknown) => {
      this.#token = undefined;
      throw error;
    });
  }
}

/** Return the error of a write of which some attempt may have been applied. */
function afterDoubt(last: TimeTierError, ifVersion = -1): TimeTierError {
  // Only the timeline's log speaks for all attempts. It knows the key, and never returns to a version that it has
  // passed. But it may yet reach an `ifVersion` that lies ahead.
  const isPassed = last.code === "version_conflict" && (last.version ?? -1) > ifVersion;
  if (isPassed || last.code === "item_exists" || last.code === "outcome_unknown") return last;
  if (last.code === "write_many") {
    last.errors &&= last.errors.map((one) => one && afterDoubt(one));
    last.message = "some items may not have been written: `errors` has the outcome of each";
    return last;
  }
  const message = `${last.message}. The write may have been applied: repeat it with this error's idempotencyKey`;
  return new TimeTierError("outcome_unknown", message, { cause: last });
}

function refusalOf({ status, headers }: Response, body: string): TimeTierError {
  const error = errorOf(problemIn(body) ?? problemOfProxy(status));
  const seconds = Number(headers.get("Retry-After"));
  if (seconds > 0) error.retryAfterMs ??= 1000 * seconds;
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
  const message = `status ${status} from a proxy, or another server than a gateway`;
  if (status >= 500 || status === 408 || status === 429) return { code: "unavailable", message };
  if (status === 413) return { code: "too_large", message: `${message}: the request is too large for it` };
  return { code: "invalid_request", message: `${message}: check the URL (redirects are not followed)` };
}

function baseOf(url: string | URL): string {
  try {
    const { href } = new URL(url, globalThis.location?.href);
    if (/^https?:\/\/[^@?#]*$/.test(href)) return href.replace(/\/+$/, "");
  } catch {
    // refused below
  }
  throw invalid("pass the gateway's URL like https://host:8271, without a password or a query");
}

function checkedToken(token: unknown): string {
  if (typeof token === "string" && /^[!-~]+$/.test(token.trim())) return token.trim();
  throw invalid("token: pass the text of a token, or a function that returns it");
}

function newKey(): string {
  const raw = new Uint8Array(16);
  // Node 18 has no global `crypto`. A key has to be unique, not secret.
  return hexOf(globalThis.crypto?.getRandomValues(raw) ?? raw.map(() => 256 * Math.random()));
}
