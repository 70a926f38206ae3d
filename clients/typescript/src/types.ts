// Arguments and results of the calls.

import type { TimeTierError } from "./errors.js";
import type { OnceKey } from "./keys.js";

export type { OnceKey };

/** An owner or an id. In results it is a string if its bytes are UTF-8. */
export type Name = string | Uint8Array;
/**
 * A count of the table's unit, a Date, or ISO 8601: a date, or a time with a zone. Never a number: it would be rounded,
 * or count milliseconds. A bigint that is plainly in another unit is refused.
 */
export type Time = bigint | Date | string;
/** A time, the `next` of a page, or an item. A time stands for all items of its instant. */
export type Bound = Time | Position;
/** What a table with the codec `bytes` takes besides a Uint8Array. It is read to its end before it is sent. */
export type Raw = Blob | ArrayBuffer | ReadableStream<Uint8Array>;
/** A version, alone or with its cluster's id as in `Watch.marks`: `13@5f0c…`. For a watch also `RESTART`. */
export type Mark = string | number;
export type Verb = "read" | "write" | "append" | "delete" | "list";

export interface ConnectOptions {
  /**
   * A token, or a function that fetches one: at first, and whenever the gateway refuses the last (401 or 403). If it
   * fails, it is retried. To end the calls and watches that wait for it, throw a `TimeTierError` "forbidden".
   */
  token: string | (() => string | Promise<string>);
  /** For how long a call is retried after its first failure: 30,000 by default. It may be Infinity. */
  retryMs?: number;
  /** After how long a silent connection counts as broken: 45,000 by default, three heartbeats of a watch. */
  silenceMs?: number;
  /** Gets the gateway's warnings about writes. By default they go to the console. */
  onWarning?: (warning: Warning) => void;
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface Warning {
  code: string;
  message: string;
}

export interface CallOptions {
  /** Ends the call with the signal's reason. A write may still be applied. */
  signal?: AbortSignal;
}

export interface KeyedOptions extends CallOptions {
  /** By default each call has a new one, which its retries share. */
  idempotencyKey?: string | OnceKey;
}

export interface WriteOptions extends KeyedOptions {
  /** Write only if the timeline has this version. A mark stands for its version. */
  ifVersion?: Mark;
}

export interface TimedWriteOptions extends WriteOptions {
  /** Take bigints in another unit than the table's, as a copy of stored items may need. */
  anyUnit?: boolean;
}

/** `since` is inclusive and `before` exclusive, so that days and months add up. Null is no bound. */
export interface Span {
  since?: Bound | null;
  before?: Bound | null;
  /** Exclusive. In reads a bare date counts as `since`, and `deleteRange` refuses it. */
  after?: Bound | null;
}

/** As for `Blob.slice`: from the byte `start`, up to but without `end`. */
export interface ByteRange {
  start?: number;
  end?: number;
}

export interface FeedOptions extends Span, CallOptions {
  /** The most items of a page. */
  limit?: number;
}

export interface PageOptions extends FeedOptions {
  oldestFirst?: boolean;
}

export interface PagesOptions extends CallOptions {
  /** The most items of each page. */
  limit?: number;
  /** Inclusive: one bound for all owners, or one for each, in their order. */
  since?: Bound | null | readonly (Bound | null)[];
}

export interface AggregateOptions<Field extends string = string> extends Span, CallOptions {
  /**
   * "day" or "month" in the `zone`; or a duration such as "15m" or "1h", or a bigint in the table's unit, both counted
   * from 1970 in UTC. Without it each owner has one period.
   */
  every?: string | bigint;
  /** Such as "Europe/Berlin". UTC by default. */
  zone?: string;
  /** Keys at the top level of JSON values, with numbers or decimal text. A missing or null one is left out. */
  fields?: readonly Field[];
  /** Any other value throws "bad_value", or with "return" is counted in `bad`. */
  badValues?: "raise" | "return";
}

/** Text for decimals, and for integers that a number would round. Null if the period has no number in the field. */
export type Figure = number | string | null;

export interface FieldSummary {
  count: number;
  min: Figure;
  max: Figure;
  /** Exact, unless the period has a float. */
  sum: Figure;
  last: Figure;
  bad: number;
}

export interface Period<Field extends string = string> {
  owner: Name;
  /** Null without `every`. */
  start: bigint | null;
  count: number;
  fields: Record<Field, FieldSummary>;
}

export interface IterationOptions extends CallOptions {
  /** How many results each request asks for. */
  pageSize?: number;
}

export interface WatchOptions extends CallOptions {
  /** One mark for all owners, or one for each, in their order. Without it only new changes come. */
  after?: Mark | readonly Mark[];
  /** A `restart` brings only that many of the newest items of its timeline. */
  restartLimit?: number;
  /** Called with null when the watch is connected, and with the error when it is about to try again. */
  onStatus?: (error: TimeTierError | null) => void;
}

/** Limits for all requests of one subject at one gateway. */
export interface Rates {
  requestsPerS?: number;
  /** At least 16,384. */
  bytesPerS?: number;
}

export interface LinkOptions extends CallOptions, Rates {
  /** A type of image, video or audio, except SVG. */
  contentType?: string;
  /** The name under which browsers save the value. By default the table and the timestamp. */
  filename?: string;
  /** The link ends when this user is revoked, and counts towards their limits. */
  subject?: string;
  /** 300 by default. */
  expiresInS?: number;
}

export interface Link {
  url: string;
  /** The end of `url`, for another address of the gateways. */
  path: string;
  expires: Date;
}

export type TokenOptions = CallOptions &
  Rates & {
    verbs: readonly Verb[];
    /** Required unless the store's own token is for a single table. `["*"]` means all. */
    tables?: readonly string[];
    expiresInS?: number;
    maxAheadS?: number | null;
    maxBehindS?: number | null;
    /** Each value that the token writes must be a JSON object that has the subject in this field. */
    authorField?: string;
    maxValueBytes?: number;
  } & ({ owners: readonly Name[] } | { prefix: Name } | { allOwners: true });

/** Where an item is in its timeline. */
export interface Position {
  timestamp: bigint;
  id: Name;
}

export interface Address {
  owner: Name;
  timestamp: Time;
  id?: Name;
}

export type Operation<V> =
  | { op: "put"; timestamp: Time; id?: Name; value: V }
  | { op: "append"; timestamp?: Time; value: V }
  | { op: "delete"; timestamp: Time; id?: Name }
  | ({ op: "delete_range" } & Span)
  | { op: "clear" };

export interface Appended extends Position {
  /** Of the timeline after the write. */
  version: number;
}

export interface Item<V> extends Appended {
  /** If the codec can't decode it, reading this property throws. So one bad value stops no page and no watch. */
  readonly value: V;
  /** When it was written, in microseconds since 1970. */
  writtenUs: number;
}

export interface FeedItem<V> extends Item<V> {
  owner: Name;
}

export interface Page<V> {
  items: Item<V>[];
  version: number;
  /** Pass it as `before` (`after` with `oldestFirst`) for more. Null at the end, whatever the page's size. */
  next: string | null;
}

export interface Feed<V> {
  items: FeedItem<V>[];
  next: string | null;
}

/** A page of the owners that can be read at present. The next page does not make up for the `missing` ones. */
export interface PartialFeed<V> extends Feed<V> {
  missing: { owner: Name }[];
}

export interface ChangesPage {
  /** Each owner with a version that its timeline has reached. One may come more than once. */
  changed: { owner: Name; version: number }[];
  /** Pass it to the next call, once you have processed the page. */
  cursor: string;
  /** False if the page brings you up to date. */
  more: boolean;
  /** It is not known what has changed: this page and the next ones, until `more` is false, name every owner. */
  restart: boolean;
}

export interface OwnerFacts {
  owner: Name;
  newest: bigint;
  items: number;
  /** False if `items` is only a lower bound. */
  exact: boolean;
}

/**
 * `isLast`: no further change has this version. "restart": forget the timeline; its items follow as "put".
 * "clear_range": the items from this position were deleted, up to but without `end`, or all if that is null.
 */
export type Change<V> = { owner: Name; version: number; isLast: boolean } & (
  | ({ kind: "put" } & Item<V>)
  | ({ kind: "delete" } & Position)
  | ({ kind: "clear_range"; end: Position | null } & Position)
  | { kind: "clear" }
  | { kind: "restart" }
);

/** How many items an owner has or had in each table; null where they could not be counted. */
export type ItemsByTable = Record<string, number | null>;

/** The `items` that were erased from chosen tables, and those that are `kept` in other tables. */
export interface Erasure {
  items: ItemsByTable;
  kept: ItemsByTable;
}
