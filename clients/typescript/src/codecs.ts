// How the values of a table become bytes, and back.

import { invalid } from "./errors.js";

export interface Codec<V> {
  encode(value: V): Uint8Array;
  decode(raw: Uint8Array): V;
}

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const bytes: Codec<Uint8Array> = {
  encode(value) {
    if (!(value instanceof Uint8Array)) throw invalid(`expected a Uint8Array, got ${typeof value}`);
    return value;
  },
  decode: (raw) => raw,
};

export const text: Codec<string> = {
  encode(value) {
    if (typeof value !== "string") throw invalid(`expected a string, got ${typeof value}`);
    // The encoder would replace it, so that two names could stand for one owner.
    if (/\p{Surrogate}/u.test(value)) throw invalid("a string has half of a surrogate pair, which UTF-8 can't hold");
    return encoder.encode(value);
  },
  decode: (raw) => decoder.decode(raw),
};

/** Values as JSON. `check` gets each value that is read, and returns it or throws. Without it, `V` is not verified. */
export function json<V = unknown>(check: (parsed: unknown) => V = (parsed) => parsed as V): Codec<V> {
  return {
    encode: (value) => text.encode(JSON.stringify(value, refuseLoss)),
    decode: (raw) => check(JSON.parse(text.decode(raw))),
  };
}

/** `JSON.stringify` would silently write these as `null` or `{}`. */
function refuseLoss(_key: string, value: unknown): unknown {
  if (typeof value === "number" && !Number.isFinite(value)) throw invalid(`JSON has no ${value}: pass null or text`);
  if (value instanceof Map || value instanceof Set) throw invalid("JSON has no Map or Set: pass an object or an array");
  return value;
}
