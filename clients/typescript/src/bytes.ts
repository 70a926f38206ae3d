// Bytes, and what they can be made of.
//
// Nothing here uses `instanceof`. Under jsdom and Jest, and across frames, a program meets several classes `Uint8Array`.

import { invalid, TimeTierError } from "./errors.js";
import type { Raw } from "./types.js";
import { throwIfAborted, within } from "./waiting.js";

const MAX_VALUE_BYTES = 64 * 2 ** 20;

/** Return the name of a built-in class, such as "Date". */
export function classOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

export function isBytes(value: unknown): value is Uint8Array {
  return ArrayBuffer.isView(value) && classOf(value) === "Uint8Array";
}

export function isRaw(value: unknown): value is Raw {
  return ["ArrayBuffer", "Blob", "File", "ReadableStream"].includes(classOf(value));
}

/** Return all bytes of a source, since a retry has to send them again. What can change is copied at once. */
export async function bytesIn(source: Raw, signal?: AbortSignal): Promise<Uint8Array> {
  if ("byteLength" in source) return new Uint8Array(source).slice();
  try {
    if ("getReader" in source) return await readStream(source.getReader(), signal);
    checkSize(source.size);
    return new Uint8Array(await within(readBlob(source), "reading it", Infinity, signal));
  } catch (cause) {
    throwIfAborted(signal);
    if ((cause as TimeTierError).code === "too_large") throw cause;
    throw new TimeTierError("invalid_request", `the value was not sent: ${(cause as Error).message}`, { cause });
  }
}

async function readStream(reader: ReadableStreamDefaultReader<Uint8Array>, signal?: AbortSignal): Promise<Uint8Array> {
  const pieces: Uint8Array[] = [];
  try {
    for (let size = 0; ;) {
      const { done, value } = await within(reader.read(), "reading it", Infinity, signal);
      if (done) return joined(pieces);
      if (!isBytes(value)) throw invalid(`its stream has a ${classOf(value)}, not a Uint8Array`);
      checkSize((size += value.length));
      pieces.push(new Uint8Array(value));
    }
  } finally {
    reader.cancel().catch(() => {}); // it fails if the stream has failed
  }
}

function readBlob(blob: Blob): Promise<ArrayBuffer> {
  if (typeof blob.arrayBuffer === "function") return blob.arrayBuffer();
  // The blobs of jsdom and React Native lack that method.
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result as ArrayBuffer);
    reader.onerror = () => reject(reader.error);
    reader.readAsArrayBuffer(blob);
  });
}

function checkSize(size: number): void {
  if (size <= MAX_VALUE_BYTES) return;
  const error = new TimeTierError("too_large", `a value has at most ${MAX_VALUE_BYTES} bytes`);
  throw Object.assign(error, { limit: MAX_VALUE_BYTES });
}

export function joined(pieces: readonly ArrayLike<number>[]): Uint8Array<ArrayBuffer> {
  const whole = new Uint8Array(pieces.reduce((size, piece) => size + piece.length, 0));
  pieces.reduce((at, piece) => (whole.set(piece, at), at + piece.length), 0);
  return whole;
}

export function toBase64(raw: Uint8Array): string {
  const step = 8192; // a call takes only so many arguments
  let binary = "";
  for (let at = 0; at < raw.length; at += step) binary += String.fromCharCode(...raw.subarray(at, at + step));
  return btoa(binary);
}

export function fromBase64(encoded: string): Uint8Array {
  const binary = atob(encoded);
  const raw = new Uint8Array(binary.length);
  for (let at = 0; at < raw.length; at++) raw[at] = binary.charCodeAt(at);
  return raw;
}
