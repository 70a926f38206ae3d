// How the values of a table become bytes, and back.

import { classOf, isBytes, isRaw } from "./bytes.js";
import { invalid, TimeTierError } from "./errors.js";

export interface Codec<V> {
  encode(value: V): Uint8Array;
  decode(raw: Uint8Array): V;
  /** Whether values are stored as they are. Then `append` and `put` also take a Blob, an ArrayBuffer or a stream. */
  readonly isRaw?: boolean;
}

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const bytes: Codec<Uint8Array> = {
  encode(value) {
    if (classOf(value) === "ArrayBuffer") return new Uint8Array(value);
    if (isRaw(value)) throw invalid(`only append and put take a ${classOf(value)}: pass a Uint8Array`);
    if (!isBytes(value)) throw invalid(`expected a Uint8Array, got ${classOf(value)}`);
    return value;
  },
  isRaw: true,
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
    encode: (value) => text.encode(stringified(value)),
    decode: (raw) => check(JSON.parse(text.decode(raw))),
  };
}

function stringified(value: unknown): string {
  try {
    const found: string | undefined = JSON.stringify(value, refuseLoss);
    if (found === undefined) throw invalid(`JSON has no ${typeof value}: pass null, text, a number or an object`);
    return found;
  } catch (cause) {
    if (cause instanceof TimeTierError) throw cause;
    throw new TimeTierError("invalid_request", `the value can't be written as JSON: ${cause}`, { cause });
  }
}

/** `JSON.stringify` would silently write these as `null` or `{}`. */
function refuseLoss(_key: string, value: unknown): unknown {
  if (typeof value === "number" && !Number.isFinite(value)) throw invalid(`JSON has no ${value}: pass null or text`);
  if (["Map", "Set"].includes(classOf(value))) throw invalid("JSON has no Map or Set: pass an object or an array");
  if (isRaw(value)) throw invalid(`JSON has no ${classOf(value)}: write it to a table with the codec \`bytes\``);
  return value;
}
