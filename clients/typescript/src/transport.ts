// Requests to the gateways behind one URL: time-outs, and retries under one idempotency key.

import { isBytes } from "./bytes.js";
import { invalid, isTransient, TimeTierError } from "./errors.js";
import { afterDoubt, failureOfFetch, refusalOf, unapplied } from "./failures.js";
import { tokenSource, type TokenSource } from "./tokens.js";
import type { ConnectOptions, OnceKey, Warning, WriteOptions } from "./types.js";
import { backOff, throwIfAborted, within } from "./waiting.js";
import { hexOf, queryOf } from "./wire.js";

// fetch does not show an upload's progress, so it gets time by its size: twice as much as a gateway gives it.
const SLOWEST_BYTES_PER_MS = 4;
const FIELDS_OF_WRITES = ["version", "versions", "items", "item", "subject"]; // the result of each write has one
const MARK = /^([0-9]+)@([!-~]+)$/;

interface Request {
  method: string;
  path: string;
  headers?: Record<string, string>;
  body?: string | Uint8Array<ArrayBuffer>;
  signal?: AbortSignal;
  /** Of a write, which must not go on as another user. Other requests use the latest. */
  tokens?: TokenSource;
  once?: OnceKey;
}

/** A response with a status of success. Read its `pieces` to their end, or `close` it. */
export interface Reply {
  status: number;
  headers: Headers;
  /** Null if `fetch` gives only text. */
  pieces: AsyncIterable<Uint8Array> | null;
  text(): AsyncIterable<string>;
  /** Whether the body comes as it arrives. Under React Native's `fetch` it comes at the end. */
  isStream: boolean;
  close(): void;
}

/** Options that are not named here go into the query. */
type Options = WriteOptions & { ifAbsent?: boolean; [parameter: string]: unknown };

// No class of this package has `#private` members, which fail behind a Proxy such as Vue's.
export class Transport {
  readonly url: string;
  tokens: TokenSource;
  private readonly options: Required<Omit<ConnectOptions, "token">>;

  constructor(url: string | URL, options: ConnectOptions) {
    this.url = baseOf(url);
    this.options = {
      retryMs: options?.retryMs ?? 30_000,
      silenceMs: options?.silenceMs ?? 45_000,
      onWarning: options?.onWarning ?? ((warning) => console.warn(`TimeTier: ${warning.message}`)),
      fetch: options?.fetch ?? ((url, init) => fetch(url, init)),
    };
    this.tokens = tokenSource(options?.token, this.options.silenceMs);
  }

  /** For how long a gateway may hold a request back, without counting as silent here or at a proxy. */
  get longestWaitMs(): number {
    return Math.min(20_000, this.options.silenceMs / 2);
  }

  /** Make a call that may be repeated without a key. */
  async call<T>(method: string, path: string, { signal, ...query }: Options, body?: object): Promise<T> {
    const request = { method, path: path + queryOf(query), body: body && JSON.stringify(body), signal };
    return this.retry(() => this.attempt<T>(request), signal, (error) => error.group !== undefined);
  }

  /**
   * Make a call whose attempts share a key. It never ends in `;first`: browsers and proxies resend requests, too.
   * `content` may be a promise of bytes.
   */
  async write<T>(method: string, path: string, options: Options, content?: object, prefer?: string): Promise<T> {
    const { signal, idempotencyKey = newKey(), ifVersion, ifAbsent, ...query } = options;
    const { tokens } = this;
    // A copy: if the caller reused its buffer, a retry would have other content.
    const body = isBytes(content)
      ? new Uint8Array(content)
      : content && ("then" in content ? await (content as Promise<Uint8Array<ArrayBuffer>>) : JSON.stringify(content));
    const once = typeof idempotencyKey === "object" && idempotencyKey ? idempotencyKey : undefined;
    const key = once ? once.once : idempotencyKey;
    if (typeof key !== "string" || !/^[!-:<-~]{1,255}$/.test(key)) {
      throw invalid("idempotencyKey: pass 1 to 255 visible ASCII characters without `;`");
    }
    const headers: Record<string, string> = { "Idempotency-Key": once ? `${key};once` : key };
    const [, version = ifVersion, cluster] = MARK.exec(`${ifVersion}`) ?? [];
    // The mark of a copy that matches no version stands for one that no timeline reaches.
    if (version !== undefined) headers["If-Match"] = `"${cluster === "none" ? Number.MAX_SAFE_INTEGER : version}"`;
    if (ifAbsent) headers["If-None-Match"] = "*";
    if (prefer) headers["Prefer"] = prefer;
    const request = { method, path: path + queryOf(query), headers, body, signal, tokens, once };

    let isInDoubt = false;
    let inPart: TimeTierError | undefined; // the last answer that some items are written
    const attempt = () =>
      this.attempt<T & { warnings?: Warning[] }>(request, FIELDS_OF_WRITES).catch((error: unknown) => {
        // With the caller's own key, an earlier call may have been applied even if this one reached nobody.
        const isNew = options.idempotencyKey === undefined;
        isInDoubt ||= error instanceof TimeTierError && isTransient(error) && !(isNew && unapplied.has(error));
        if (error instanceof TimeTierError && error.errors?.includes(null)) inPart = error;
        throw error;
      });
    const result = await this.retry(attempt, signal).catch((error: unknown) => {
      if (!(error instanceof TimeTierError)) throw error;
      const last = error.errors?.includes(null) ? error : (inPart ?? error);
      throw Object.assign(isInDoubt ? afterDoubt(last, Number(version ?? -1)) : last, { idempotencyKey });
    });
    try {
      for (const warning of result.warnings ?? []) this.options.onWarning(warning);
    } catch (error) {
      console.error("TimeTier: onWarning has failed:", error); // the write is applied, so the call must not fail
    }
    return result;
  }

  /** Repeat `attempt` for `retryMs`. That counts from the first failure, which may have taken longer by itself. */
  async retry<T>(
    attempt: () => Promise<T>,
    signal?: AbortSignal,
    isFinal?: (error: TimeTierError) => boolean,
  ): Promise<T> {
    let deadline: number | undefined;
    for (let failures = 0; ; failures++) {
      try {
        return await attempt();
      } catch (error) {
        const now = performance.now();
        deadline ??= now + this.options.retryMs;
        if (!this.mayRetry(error) || isFinal?.(error) || now + (error.retryAfterMs ?? 0) >= deadline) throw error;
        await backOff(failures, error.retryAfterMs, signal);
      }
    }
  }

  mayRetry(error: unknown): error is TimeTierError {
    if (!(error instanceof TimeTierError)) return false;
    return isTransient(error) || (error.code === "unauthorized" && this.tokens.isRenewable);
  }

  /** Send a request once. If the token lacks a right, send it again with a new one, which may have that right. */
  async send(request: Request): Promise<Reply> {
    for (let isLast = false; ; isLast = true) {
      throwIfAborted(request.signal);
      const tokens = request.tokens ?? this.tokens;
      const token = tokens.get();
      const secret = await within(token, "fetching a token", Infinity, request.signal).catch((error: unknown) => {
        if (error instanceof TimeTierError) unapplied.add(error);
        throw error;
      });
      try {
        return await this.sendWith(secret, request);
      } catch (error) {
        const code = error instanceof TimeTierError && error.code;
        const mayRenew = code === "forbidden" && tokens.isRenewable && !isLast;
        if (mayRenew || code === "unauthorized") tokens.discard(token);
        if (!mayRenew) throw error;
      }
    }
  }

  /** Time runs only while the caller waits. */
  private async sendWith(token: string, { method, path, headers, body, signal }: Request): Promise<Reply> {
    const { fetch, silenceMs } = this.options;
    const wait = <T>(work: Promise<T>, ms = silenceMs) => within(work, `a request to ${this.url}`, ms, signal);
    const allowance = (size: number) => silenceMs + size / SLOWEST_BYTES_PER_MS;
    headers = { ...headers, Authorization: `Bearer ${token}` };
    if (body !== undefined)
      headers["Content-Type"] = `application/${typeof body === "string" ? "json" : "octet-stream"}`;

    const connection = new AbortController();
    const init: RequestInit = { method, headers, body, redirect: "manual", signal: connection.signal };
    let response: Response;
    try {
      const sent = (async () => fetch(`${this.url}/v1${path}`, init))().catch((cause: unknown) => {
        throw failureOfFetch(cause, this.url);
      });
      response = await wait(sent, allowance(body?.length ?? 0));
      if (!response.ok) throw refusalOf(response, await wait(response.text()), "Idempotency-Key" in headers);
    } catch (error) {
      connection.abort();
      throw error;
    }

    const reader = response.body?.getReader?.();
    const close = () => (reader ? void reader.cancel().catch(() => {}) : connection.abort()); // it may be broken
    const whole = <T>(work: Promise<T>) => wait(work, allowance(Number(response.headers.get("Content-Length"))));
    async function* pieces(): AsyncGenerator<Uint8Array, void> {
      try {
        if (!reader) return yield new Uint8Array(await whole(response.arrayBuffer()));
        for (let step; !(step = await wait(reader.read())).done;) yield step.value;
      } finally {
        close();
      }
    }
    async function* text(): AsyncGenerator<string, void> {
      if (!reader) return yield await whole(response.text()).finally(close);
      const decoder = new TextDecoder();
      for await (const piece of pieces()) yield decoder.decode(piece, { stream: true });
    }
    const hasBytes = reader || typeof response.arrayBuffer === "function";
    const { status } = response;
    return { status, headers: response.headers, pieces: hasBytes ? pieces() : null, text, isStream: !!reader, close };
  }

  /** `oneOf`: the result must have one of these fields, or it is another server's. */
  private async attempt<T>(request: Request, oneOf?: string[]): Promise<T> {
    let body = "";
    const reply = await this.send(request);
    for await (const piece of reply.text()) body += piece;
    if (request.once) request.once.differed = reply.headers.has("Idempotency-Differed");
    try {
      const result = JSON.parse(body);
      if (oneOf?.some((field) => field in result) ?? true) return result;
    } catch {
      // refused below
    }
    throw new TimeTierError("unavailable", `the response of ${this.url} is cut off, or not a gateway's`);
  }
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

function newKey(): string {
  const raw = new Uint8Array(16);
  // Node 18 has no global `crypto`. A key has to be unique, not secret.
  return hexOf(globalThis.crypto?.getRandomValues(raw) ?? raw.map(() => 256 * Math.random()));
}
