// Results as JSON, and back. JSON has neither bigints nor bytes, so timestamps become text, and bytes Base64.

import { fromBase64, isBytes, toBase64 } from "./bytes.js";

const TIMESTAMPS = ["timestamp", "newest", "start"];
const BASE64 = "Base64";

/** Let `JSON.stringify` take a result. The method is not enumerable, so the result still compares as plain data. */
export function withJSON<T extends object>(result: T): T {
  return Object.defineProperty(result, "toJSON", { value: toJSON, configurable: true, writable: true });
}

/** Return an item whose `value` throws when it is read. */
export function withBadValue<T extends object>(facts: T, error: unknown): T & { readonly value: never } {
  const get = () => {
    throw error;
  };
  return Object.defineProperty(facts, "value", { get, enumerable: true, configurable: true }) as never;
}

function toJSON(this: Record<string, unknown>): object {
  const fields = Object.keys(this).map((name) => {
    try {
      const value = this[name];
      if (isBytes(value)) return [name + BASE64, toBase64(value)];
      return [name, TIMESTAMPS.includes(name) && value !== null ? String(value) : value];
    } catch (error) {
      return ["valueError", String(error)];
    }
  });
  return Object.fromEntries(fields);
}

/** Return a result of any call, or a list of them, from what `JSON.parse` has made of its JSON. */
export function fromJSON<T>(plain: unknown): T {
  if (Array.isArray(plain)) return plain.map((one) => fromJSON(one)) as T;
  if (typeof plain !== "object" || plain === null) return plain as T;
  const { valueError, ...others } = plain as Record<string, string>;
  const fields = Object.entries(others).map(([name, value]) => {
    if (name === "value" || name === "fields") return [name, value]; // the application's, whatever names it has
    if (name.endsWith(BASE64)) return [name.slice(0, -BASE64.length), fromBase64(value)];
    if (name === "expires") return [name, new Date(value)];
    return [name, TIMESTAMPS.includes(name) && value !== null ? BigInt(value) : fromJSON(value)];
  });
  const result = withJSON(Object.fromEntries(fields));
  return valueError === undefined ? result : withBadValue(result, new Error(valueError));
}
