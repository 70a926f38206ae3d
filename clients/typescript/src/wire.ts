// The gateway's URLs and JSON, to and from the types of types.ts.
//
// Options that the client does not know are passed on: the gateway refuses them, whereas ignoring `befor` would widen
// a deletion.

import { classOf, fromBase64, isBytes, joined, toBase64 } from "./bytes.js";
import { text, type Codec } from "./codecs.js";
import { invalid, TimeTierError, type ErrorCode } from "./errors.js";
import { withBadValue, withJSON } from "./plain.js";
import type * as types from "./types.js";

/** Bytes are text if they are UTF-8, and else in a second field. */
export type Bytes<Field extends string> = { [name in Field | `${Field}_base64`]?: string };
export type Written = { version: number };
export type Appended = Written & Bytes<"id"> & { timestamp: string };
export type Item = Appended & Bytes<"value"> & { written_us: number };
export type Page = { items: Item[]; version: number; next: string | null };
export type Feed = { items: (Item & Bytes<"owner">)[]; next: string | null; missing?: Bytes<"owner">[] };
export type Owners = {
  owners: (Bytes<"owner"> & { newest: string; items: number; exact: boolean })[];
  next: string | null;
};
export type Periods = { periods: (Bytes<"owner"> & Pick<types.Period, "count" | "fields"> & { start: string | null })[] };
export type Changes = Omit<types.ChangesPage, "changed"> & { changed: (Bytes<"owner"> & { version: number })[] };
export type Start = { cluster: string; owners: (Bytes<"owner"> & { after: string })[] };
export type Change = Item &
  Bytes<"owner" | "end_id"> & { kind: types.Change<never>["kind"]; is_last: boolean; end_timestamp?: string };
export type Problem = {
  code: ErrorCode;
  message: string;
  version?: number;
  limit?: number;
  expired_before?: string;
  item?: Bytes<"owner" | "id"> & { timestamp: string; index?: number };
  retry_after_s?: number;
  group?: string;
  results?: Outcome[];
};
export type Outcome = { error?: Problem; item?: Item; page?: Page };

const BOUNDS = ["since", "before", "after"];
const NAMES = ["owner", "id", "prefix"];

// ------------------------------------------------------------ requests

export function timeOf(time: unknown): string {
  if (typeof time === "bigint" || typeof time === "string") return String(time);
  if (classOf(time) === "Date" && !Number.isNaN(Number(time))) return (time as Date).toISOString();
  throw invalid(`${time} is no time: pass a Date, ISO 8601, or a bigint in the table's unit`);
}

/** Return the bound of a feed. Items of several timelines may have one position, so an item's owner counts, too. */
export function inFeed(bound?: types.Bound | null): types.Bound | null | undefined {
  return isItem(bound) && "owner" in bound ? `~${tokenOf(bound, bytesOf(bound.owner as types.Name))}` : bound;
}

function boundOf(bound: unknown): string {
  return isItem(bound) ? tokenOf(bound) : timeOf(bound);
}

function isItem(bound: unknown): bound is types.Position {
  return typeof bound === "object" && bound !== null && "timestamp" in bound;
}

/** Return the `next` of a page that ends with this item. These tokens never expire, so their form is fixed. */
function tokenOf(item: types.Position & { kind?: string }, owner: ArrayLike<number> = []): string {
  if (item.kind === "clear_range") throw invalid("a change of the kind clear_range is no bound: pass an item");
  const { timestamp } = item;
  if (typeof timestamp !== "bigint" || BigInt.asIntN(64, timestamp) !== timestamp || item.id === undefined) {
    throw invalid("as a bound, an item needs its bigint timestamp and its id. `fromJSON` restores them");
  }
  const time = new DataView(new ArrayBuffer(8));
  time.setBigUint64(0, timestamp + 2n ** 63n);
  const id = [...bytesOf(item.id)].flatMap((byte) => (byte ? [byte] : [0, 255]));
  const encoded = toBase64(joined([new Uint8Array(time.buffer), id, [0, 1], owner]));
  return encoded.replace(/\+/g, "-").replace(/\//g, "_").replace(/=/g, "");
}

export function segmentOf(name: string): string {
  // fetch would remove these from the path, and so call another route.
  if (/^\.{0,2}$/.test(name)) throw invalid(`"${name}" is neither a table's name nor a time`);
  return quoted(name);
}

export function queryOf(options: object): string {
  const pairs = entriesOf(options).flatMap(([name, value]) => {
    const values: unknown[] = name === "table" && Array.isArray(value) ? value : [value];
    return values.map((one) => `${name}=${quoted(isBytes(one) ? one : String(one))}`);
  });
  return pairs.length ? `?${pairs.join("&")}` : "";
}

/** Return an object of a body. */
export function fieldsOf(options: object): object {
  const fields = entriesOf(options).map(([name, value]) => {
    return isBytes(value) ? [`${name}_base64`, toBase64(value)] : [name, value];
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
    .filter(([name, value]) => value !== null || !BOUNDS.includes(name))
    .map(([name, value]) => [name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`), valueOf(name, value)]);
}

function valueOf(name: string, value: unknown): unknown {
  if (name === "timestamp") return timeOf(value);
  if (BOUNDS.includes(name)) return boundOf(value);
  return NAMES.includes(name) ? bytesOf(value as types.Name) : value;
}

// ------------------------------------------------------------ responses

export function nameIn<Field extends string>(found: Bytes<NoInfer<Field>>, field: Field): types.Name {
  return found[field] ?? fromBase64(found[`${field}_base64`] ?? "");
}

/** Return a name as results have it. */
export function nameOf(name: types.Name): types.Name {
  try {
    return text.decode(bytesOf(name));
  } catch {
    return name;
  }
}

export function appendedOf(found: Appended): types.Appended {
  return withJSON({ timestamp: BigInt(found.timestamp), id: nameIn(found, "id"), version: found.version });
}

/** Add to the result with `Object.assign`: spreading it would read its value. */
export function itemOf<V>(found: Item, codec: Codec<V>): types.Item<V> {
  return decoded({ ...appendedOf(found), writtenUs: found.written_us }, bytesOf(nameIn(found, "value")), codec);
}

export function decoded<V>(facts: Omit<types.Item<V>, "value">, raw: Uint8Array, codec: Codec<V>): types.Item<V> {
  try {
    return withJSON({ ...facts, value: codec.decode(raw) });
  } catch (error) {
    return withJSON(withBadValue(facts, error));
  }
}

export function pageOf<V>({ items, version, next }: Page, codec: Codec<V>): types.Page<V> {
  return { items: items.map((item) => itemOf(item, codec)), version, next };
}

export function changeOf<V>(found: Change, codec: Codec<V>): types.Change<V> {
  const { kind, end_timestamp } = found;
  const common = { owner: nameIn(found, "owner"), version: found.version, isLast: found.is_last };
  if (kind === "put") return Object.assign(itemOf(found, codec), common, { kind });
  if (kind === "delete") return withJSON({ kind, ...common, ...appendedOf(found) });
  if (kind !== "clear_range") return withJSON({ kind, ...common });
  const end = end_timestamp ? withJSON({ timestamp: BigInt(end_timestamp), id: nameIn(found, "end_id") }) : null;
  return withJSON({ kind, ...common, ...appendedOf(found), end });
}

/** By the error of a call that failed in part, what the gateway has sent for each element. */
export const outcomes = new WeakMap<TimeTierError, Outcome[]>();

export function errorOf(problem: Problem): TimeTierError {
  const { code, message, version, limit, expired_before, retry_after_s, group, results, item } = problem;
  const error = new TimeTierError(expired_before === undefined ? code : "expired", message);
  if (expired_before !== undefined) error.expiredBefore = BigInt(expired_before);
  if (item !== undefined) {
    error.item = withJSON({ owner: nameIn(item, "owner"), timestamp: BigInt(item.timestamp), id: nameIn(item, "id") });
    if (item.index !== undefined) error.item.index = item.index;
  }
  if (group !== undefined) error.group = group;
  if (results !== undefined) outcomes.set(error, results);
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
  return isBytes(name) ? name : text.encode(name);
}

function quoted(name: types.Name): string {
  return hexOf(name).replace(/../g, (hex) => {
    const character = String.fromCharCode(parseInt(hex, 16));
    return /[\w.-]/.test(character) ? character : `%${hex}`;
  });
}
