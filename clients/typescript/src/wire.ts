// The gateway's URLs and JSON, to and from the types of types.ts.
//
// Options that the client does not know are passed on: the gateway refuses them, whereas ignoring `befor` would widen
// a deletion.

import { text, type Codec } from "./codecs.js";
import { invalid, TimeTierError, type ErrorCode } from "./errors.js";
import type * as types from "./types.js";

/** Bytes are text if they are UTF-8, and else in a second field. */
export type Bytes<Field extends string> = { [name in Field | `${Field}_base64`]?: string };
export type Written = { version: number };
export type Appended = Written & Bytes<"id"> & { timestamp: string };
export type Item = Appended & Bytes<"value"> & { written_us: number };
export type Page = { items: Item[]; version: number; next: string | null };
export type Feed = { items: (Item & Bytes<"owner">)[]; next: string | null };
export type Owners = {
  owners: (Bytes<"owner"> & { newest: string; items: number; exact: boolean })[];
  next: string | null;
};
export type Start = { cluster: string; owners: (Bytes<"owner"> & { after: string })[] };
export type Change = Item &
  Bytes<"owner" | "end_id"> & { kind: types.Change<never>["kind"]; is_last: boolean; end_timestamp?: string };
export type Problem = {
  code: ErrorCode;
  message: string;
  version?: number;
  limit?: number;
  retry_after_s?: number;
  results?: { error?: Problem }[];
};

const TIMES = ["timestamp", "before", "after"];
const NAMES = ["owner", "id", "prefix"];

// ------------------------------------------------------------ requests

export function timeOf(time: unknown): string {
  if (typeof time === "bigint" || typeof time === "string") return String(time);
  if (time instanceof Date && !Number.isNaN(time.getTime())) return time.toISOString();
  throw invalid(`${time} is no time: pass a Date, ISO 8601, or a bigint in the table's unit`);
}

export function segmentOf(name: string): string {
  // fetch would remove these from the path, and so call another route.
  if (/^\.{0,2}$/.test(name)) throw invalid(`"${name}" is neither a table's name nor a time`);
  return quoted(name);
}

export function queryOf(options: object): string {
  const pairs = entriesOf(options).map(([name, value]) => {
    return `${name}=${quoted(value instanceof Uint8Array ? value : String(value))}`;
  });
  return pairs.length ? `?${pairs.join("&")}` : "";
}

/** Return an object of a body. */
export function fieldsOf(options: object): object {
  const fields = entriesOf(options).map(([name, value]) => {
    return value instanceof Uint8Array ? [`${name}_base64`, toBase64(value)] : [name, value];
  });
  return Object.fromEntries(fields);
}

export function ownersOf(owners: readonly types.Name[]): object[] {
  return owners.map((owner) => fieldsOf({ owner }));
}

/** Return the options that are set, under the gateway's names, with times as text and names as bytes. */
function entriesOf(options: object): [string, unknown][] {
  return Object.entries(options)
    .filter(([name, value]) => value !== undefined || name === "owner") // without it, a path means the owner "-"
    .map(([name, value]) => [
      name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`),
      TIMES.includes(name) ? timeOf(value) : NAMES.includes(name) ? bytesOf(value) : value,
    ]);
}

// ------------------------------------------------------------ responses

export function nameIn<Field extends string>(found: Bytes<NoInfer<Field>>, field: Field): types.Name {
  return found[field] ?? fromBase64(found[`${field}_base64`] ?? "");
}

export function appendedOf(found: Appended): types.Appended {
  return { timestamp: BigInt(found.timestamp), id: nameIn(found, "id"), version: found.version };
}

/** Add to the result with `Object.assign`: spreading it would read its value. */
export function itemOf<V>(found: Item, codec: Codec<V>): types.Item<V> {
  const facts = { ...appendedOf(found), writtenUs: found.written_us };
  try {
    return { ...facts, value: codec.decode(bytesOf(nameIn(found, "value"))) };
  } catch (error) {
    return {
      ...facts,
      get value(): V {
        throw error;
      },
    };
  }
}

export function pageOf<V>({ items, version, next }: Page, codec: Codec<V>): types.Page<V> {
  return { items: items.map((item) => itemOf(item, codec)), version, next };
}

export function changeOf<V>(found: Change, codec: Codec<V>): types.Change<V> {
  const { kind, end_timestamp } = found;
  const common = { owner: nameIn(found, "owner"), version: found.version, isLast: found.is_last };
  if (kind === "put") return Object.assign(itemOf(found, codec), common, { kind });
  if (kind === "delete") return { kind, ...common, ...appendedOf(found) };
  if (kind !== "clear_range") return { kind, ...common };
  const end = end_timestamp === undefined ? null : { timestamp: BigInt(end_timestamp), id: nameIn(found, "end_id") };
  return { kind, ...common, ...appendedOf(found), end };
}

export function errorOf({ code, message, version, limit, retry_after_s, results }: Problem): TimeTierError {
  const error = new TimeTierError(code, message);
  if (version !== undefined) error.version = version;
  if (limit !== undefined) error.limit = limit;
  if (retry_after_s !== undefined) error.retryAfterMs = 1000 * retry_after_s;
  if (results !== undefined) error.errors = results.map((one) => (one.error ? errorOf(one.error) : null));
  return error;
}

// ------------------------------------------------------------ bytes

/** Return a string that identifies an item within its timeline. By `<`, these sort as the items do, oldest first. */
export function keyOf({ timestamp, id }: types.Position): string {
  return (timestamp + 2n ** 63n).toString(16).padStart(16, "0") + hexOf(id);
}

export function hexOf(name: types.Name): string {
  return Array.from(bytesOf(name), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

function bytesOf(name: types.Name): Uint8Array {
  return name instanceof Uint8Array ? name : text.encode(name);
}

function quoted(name: types.Name): string {
  return hexOf(name).replace(/../g, (hex) => {
    const character = String.fromCharCode(parseInt(hex, 16));
    return /[\w.-]/.test(character) ? character : `%${hex}`;
  });
}

function toBase64(raw: Uint8Array): string {
  const step = 8192; // a call takes only so many arguments
  let binary = "";
  for (let at = 0; at < raw.length; at += step) binary += String.fromCharCode(...raw.subarray(at, at + step));
  return btoa(binary);
}

function fromBase64(encoded: string): Uint8Array {
  const binary = atob(encoded);
  const raw = new Uint8Array(binary.length);
  for (let at = 0; at < raw.length; at++) raw[at] = binary.charCodeAt(at);
  return raw;
}
