// The calls of a table.

import { bytesIn, isRaw } from "./bytes.js";
import type { Codec } from "./codecs.js";
import { Download, noRawRoute } from "./download.js";
import { invalid, refuseOthers, TimeTierError } from "./errors.js";
import { withJSON } from "./plain.js";
import type { Transport } from "./transport.js";
import type * as t from "./types.js";
import { Watch } from "./watch.js";
import * as wire from "./wire.js";

const PAGE_SIZE = 500;

/** A value that is sent as a raw body. */
type Body<V> = V | (V extends Uint8Array ? t.Raw : never);

/** Timelines with values of type `V`. Writes that return a number return the timeline's version. */
export class Table<V> {
  private readonly transport: Transport;
  private readonly codec: Codec<V>;
  private readonly path: string;
  private readonly ownerPath: string;

  /** Use `Store.table`. */
  constructor(transport: Transport, name: string, codec: Codec<V>) {
    this.transport = transport;
    this.codec = codec;
    this.path = `/tables/${wire.segmentOf(name)}`;
    this.ownerPath = `${this.path}/owners/-`; // the owner goes into the query, where ".." is a name like any other
  }

  // ------------------------------------------------------------ writes

  /** Write an item after all others, except reminders. `keepLast`: and delete all but that many of the newest. */
  async append(
    owner: t.Name,
    value: Body<V>,
    options?: t.TimedWriteOptions & { timestamp?: t.Time; keepLast?: number },
  ): Promise<t.Appended> {
    const path = `${this.ownerPath}/items`;
    return wire.appendedOf(await this.transport.write("POST", path, { ...options, owner }, this.body(value, options)));
  }

  /** Write an item. It replaces one with the same timestamp and id, unless `ifAbsent` is set. */
  async put(
    owner: t.Name,
    timestamp: t.Time,
    value: Body<V>,
    options?: t.TimedWriteOptions & { id?: t.Name; ifAbsent?: boolean },
  ): Promise<number> {
    return this.writeOne("PUT", this.item(timestamp), { ...options, owner }, this.body(value, options));
  }

  async delete(owner: t.Name, timestamp: t.Time, options?: t.WriteOptions & { id?: t.Name }): Promise<number> {
    return this.writeOne("DELETE", this.item(timestamp), { ...options, owner });
  }

  /** Delete an item and return it. Of several callers only one gets it. */
  async pop(owner: t.Name, timestamp: t.Time, options?: t.KeyedOptions & { id?: t.Name }): Promise<t.Item<V> | null> {
    const path = `${this.item(timestamp)}/pop`;
    const { item } = await this.transport.write<{ item: wire.Item | null }>("POST", path, { ...options, owner });
    return item && wire.itemOf(item, this.codec);
  }

  async deleteRange(owner: t.Name, options: t.Span & t.TimedWriteOptions & { keepLast?: number }): Promise<number> {
    return this.writeOne("DELETE", `${this.ownerPath}/items`, { ...options, owner });
  }

  async deleteTimeline(owner: t.Name, options?: t.WriteOptions): Promise<number> {
    return this.writeOne("DELETE", this.ownerPath, { ...options, owner });
  }

  /** Apply operations to one timeline, in their order and atomically. */
  async apply(
    owner: t.Name,
    operations: readonly t.Operation<V>[],
    options?: t.TimedWriteOptions,
  ): Promise<{ version: number; appended: t.Appended[] }> {
    type Applied = wire.Written & { appended: wire.Appended[] };
    const body = { operations: this.encoded(operations) };
    const found = await this.transport.write<Applied>("POST", `${this.ownerPath}/batch`, { ...options, owner }, body);
    return { version: found.version, appended: found.appended.map(wire.appendedOf) };
  }

  /** The items of one timeline are written atomically. If only some timelines fail, the error is "write_many". */
  async putMany(items: readonly (t.Address & { value: V })[], options?: t.TimedWriteOptions): Promise<number[]> {
    const puts = items.map(({ owner, timestamp, id, value }) => ({ owner, timestamp, id, value }));
    return this.writeMany("put", { items: this.encoded(puts) }, options);
  }

  async appendMany(
    items: readonly { owner: t.Name; value: V; timestamp?: t.Time }[],
    { keepLast, ...options }: t.TimedWriteOptions & { keepLast?: number } = {},
  ): Promise<t.Appended[]> {
    const body = { items: this.encoded(items), keep_last: keepLast };
    const found = await this.transport.write<{ items: wire.Appended[] }>("POST", `${this.path}/append`, options, body);
    return found.items.map(wire.appendedOf);
  }

  async deleteMany(addresses: readonly t.Address[], options?: t.WriteOptions): Promise<number[]> {
    return this.writeMany("delete", { keys: addresses.map(addressOf) }, options);
  }

  // ------------------------------------------------------------ reads

  async get(
    owner: t.Name,
    timestamp: t.Time,
    { id, ...options }: t.CallOptions & { id?: t.Name } = {},
  ): Promise<t.Item<V> | null> {
    for (;;) {
      try {
        const found = await this.download(owner, timestamp, { ...options, id });
        if (!found) return null;
        const exact = found.timestamp ?? (typeof timestamp === "bigint" ? timestamp : null);
        if (exact !== null) {
          const facts = { timestamp: exact, id: wire.nameOf(id ?? ""), version: found.version };
          return wire.decoded({ ...facts, writtenUs: found.writtenUs }, await found.bytes(), this.codec);
        }
        found.close();
      } catch (error) {
        if (error instanceof TimeTierError && error.code === "version_conflict") continue; // read the new value
        if (!noRawRoute.has(error as object)) throw error;
      }
      return (await this.getMany([{ owner, timestamp, id }], options))[0] ?? null;
    }
  }

  /** Begin to read the bytes of a value, or a range of them, whatever the codec. Null if there is no such item. */
  async download(
    owner: t.Name,
    timestamp: t.Time,
    { id, start, end, signal, ...others }: t.CallOptions & t.ByteRange & { id?: t.Name } = {},
  ): Promise<Download | null> {
    refuseOthers(others);
    return Download.open(this.transport, this.item(timestamp) + wire.queryOf({ owner, id }), { start, end }, signal);
  }

  /** Read many items. If some can't be read, the error has the others in `results`. */
  async getMany(addresses: readonly t.Address[], options?: t.CallOptions): Promise<(t.Item<V> | null)[]> {
    const keys = addresses.map(addressOf);
    const read = async (done: number) => {
      const { items } = await this.post<{ items: (wire.Item | null)[] }>("get", { keys: keys.slice(done) }, options);
      return items.map((item) => ({ item: item ?? undefined }));
    };
    return readMany(keys.length, read, ({ item }) => (item ? wire.itemOf(item, this.codec) : null));
  }

  /** Read a page, newest first. */
  async timeline(owner: t.Name, options?: t.PageOptions): Promise<t.Page<V>> {
    return wire.pageOf(await this.transport.call("GET", `${this.ownerPath}/items`, { ...options, owner }), this.codec);
  }

  /** Read the newest page of each owner. If some can't be read, the error has the others in `results`. */
  async timelines(owners: readonly t.Name[], { limit, since, ...options }: t.PagesOptions = {}): Promise<t.Page<V>[]> {
    const bounds: readonly unknown[] = Array.isArray(since) ? since : owners.map(() => since);
    if (bounds.length !== owners.length) throw invalid("since: pass one bound for each owner, or one for all");
    const asked = owners.map((owner, at) => wire.fieldsOf({ owner, since: bounds[at] }));
    const read = async (done: number) => {
      const body = { owners: asked.slice(done), limit };
      return (await this.post<{ pages: wire.Page[] }>("timelines", body, options)).pages.map((page) => ({ page }));
    };
    return readMany(owners.length, read, ({ page }) => wire.pageOf(page!, this.codec));
  }

  /** Read a page of many timelines, merged, newest first. `partial`: without those that can't be read at present. */
  feed(owners: readonly t.Name[], options: t.FeedOptions & { partial: true }): Promise<t.PartialFeed<V>>;
  feed(owners: readonly t.Name[], options?: t.FeedOptions & { partial?: boolean }): Promise<t.Feed<V>>;
  async feed(
    owners: readonly t.Name[],
    { signal, ...options }: t.FeedOptions & { partial?: boolean } = {},
  ): Promise<t.Feed<V> | t.PartialFeed<V>> {
    const { since, before, after } = options;
    const span = { since: wire.inFeed(since), before: wire.inFeed(before), after: wire.inFeed(after) };
    const body = { ...wire.fieldsOf({ ...options, ...span }), owners: wire.ownersOf(owners) };
    const found = await this.post<wire.Feed>("feed", body, { signal });
    const items = found.items.map((one) =>
      Object.assign(wire.itemOf(one, this.codec), { owner: wire.nameIn(one, "owner") }),
    );
    if (!found.missing) return { items, next: found.next };
    const missing = found.missing.map((one) => withJSON({ owner: wire.nameIn(one, "owner") }));
    return { items, next: found.next, missing };
  }

  /** `limit`: stop at that number, as for "99+". */
  async count(owner: t.Name, options?: t.Span & t.CallOptions & { limit?: number }): Promise<number> {
    const path = `${this.ownerPath}/count`;
    return (await this.transport.call<{ count: number }>("GET", path, { ...options, owner })).count;
  }

  /** Count items by owner and period, and sum `fields`. Returns the periods with items: by owner, then oldest first. */
  async aggregate<Field extends string = never>(
    owners: t.Name | readonly t.Name[],
    { signal, every, ...options }: t.AggregateOptions<Field> = {},
  ): Promise<t.Period<Field>[]> {
    if (typeof every === "number") throw invalid('every: pass text such as "1h", or a bigint in the table\'s unit');
    const body = { ...wire.fieldsOf({ ...options, every: every?.toString() }), owners: wire.ownersOf([owners].flat()) };
    const { periods } = await this.post<wire.Periods>("aggregate", body, { signal });
    return periods.map((one) => {
      const start = one.start === null ? null : BigInt(one.start);
      return withJSON({ owner: wire.nameIn(one, "owner"), start, count: one.count, fields: one.fields });
    });
  }

  /** Read which owners have changed since a cursor. `waitMs`: if none has, wait that long for a change. */
  async changes(
    cursor?: string | null,
    { waitMs = 0, signal, ...others }: t.CallOptions & { waitMs?: number } = {},
  ): Promise<t.ChangesPage> {
    refuseOthers(others);
    if (!(waitMs >= 0)) throw invalid("waitMs: pass milliseconds, 0 or more");
    const deadline = performance.now() + waitMs;
    for (;;) {
      const left = Math.max(0, deadline - performance.now());
      const part = Math.min(left, this.transport.longestWaitMs);
      const query = { cursor: cursor ?? undefined, wait_s: part ? (part / 1000).toFixed(3) : undefined, signal };
      const page = await this.transport.call<wire.Changes>("GET", `${this.path}/changes`, query);
      if (page.changed.length || page.more || page.restart || part === left) {
        const changed = page.changed.map((one) => withJSON({ owner: wire.nameIn(one, "owner"), version: one.version }));
        return { ...page, changed };
      }
      cursor = page.cursor;
    }
  }

  // ------------------------------------------------------------ iterators: each reads a page when it needs one

  /** Yield all items of a timeline, or of a span. */
  async *iterate(
    owner: t.Name,
    { pageSize = PAGE_SIZE, ...options }: t.IterationOptions & t.Span & { oldestFirst?: boolean } = {},
  ): AsyncGenerator<t.Item<V>, void> {
    for (;;) {
      const { items, next } = await this.timeline(owner, { ...options, limit: pageSize });
      yield* items;
      if (next === null) return;
      options[options.oldestFirst ? "after" : "before"] = next;
    }
  }

  /** Yield all items of many timelines, merged, newest first. */
  async *iterateFeed(
    owners: readonly t.Name[],
    { pageSize = PAGE_SIZE, ...options }: t.IterationOptions & t.Span = {},
  ): AsyncGenerator<t.FeedItem<V>, void> {
    for (;;) {
      const { items, next } = await this.feed(owners, { ...options, limit: pageSize });
      yield* items;
      if (next === null) return;
      options.before = next;
    }
  }

  /** Yield the owners that have items. */
  async *owners({ pageSize = PAGE_SIZE, ...options }: t.IterationOptions & { prefix?: t.Name } = {}): AsyncGenerator<
    t.OwnerFacts,
    void
  > {
    for (let after: string | null | undefined; after !== null;) {
      const page: wire.Owners = await this.transport.call("GET", `${this.path}/owners`, {
        ...options,
        limit: pageSize,
        after,
      });
      for (const one of page.owners) {
        const { items, exact } = one;
        yield withJSON({ owner: wire.nameIn(one, "owner"), newest: BigInt(one.newest), items, exact });
      }
      after = page.next;
    }
  }

  /** Follow the changes of timelines. Once this has resolved, every later write will come. */
  async watch(owners: t.Name | readonly t.Name[], options: t.WatchOptions = {}): Promise<Watch<V>> {
    return Watch.open(this.transport, `${this.path}/watch`, this.codec, [owners].flat(), options);
  }

  private item(timestamp: t.Time): string {
    return `${this.ownerPath}/items/${wire.segmentOf(wire.timeOf(timestamp))}`;
  }

  private body(value: unknown, options?: t.CallOptions): Uint8Array | Promise<Uint8Array> {
    return this.codec.isRaw && isRaw(value) ? bytesIn(value, options?.signal) : this.codec.encode(value as V);
  }

  private encoded(parts: readonly object[]): object[] {
    return parts.map((one) =>
      wire.fieldsOf("value" in one ? { ...one, value: this.codec.encode(one.value as V) } : one),
    );
  }

  private async writeOne(...request: Parameters<Transport["write"]>): Promise<number> {
    return (await this.transport.write<wire.Written>(...request)).version;
  }

  private async writeMany(route: string, body: object, options?: t.WriteOptions): Promise<number[]> {
    const path = `${this.path}/${route}`;
    return (await this.transport.write<{ versions: number[] }>("POST", path, { ...options }, body)).versions;
  }

  private post<T>(route: string, body: object, options?: t.CallOptions): Promise<T> {
    return this.transport.call("POST", `${this.path}/${route}`, { ...options }, body);
  }
}

/** Return `count` results. `read` asks for those after the first `done`; a full response has only some of them. */
async function readMany<R>(
  count: number,
  read: (done: number) => Promise<wire.Outcome[]>,
  resultOf: (outcome: wire.Outcome) => R,
): Promise<R[]> {
  const found: wire.Outcome[] = [];
  let failure: TimeTierError | undefined;
  while (found.length < count) {
    try {
      found.push(...(await read(found.length)));
    } catch (error) {
      if (!(error instanceof TimeTierError)) throw error;
      const outcomes = wire.outcomes.get(error);
      if (!outcomes && !found.length) throw error;
      failure ??= error;
      const { code, message, group } = error;
      found.push(...(outcomes ?? Array(count - found.length).fill({ error: { code, message, group } })));
    }
  }
  if (!failure) return found.map(resultOf);
  failure.errors = found.map((one) => (one.error ? wire.errorOf(one.error) : null));
  failure.results = found.map((one) => (one.error ? undefined : resultOf(one)));
  throw failure;
}

/** An item of a feed is an address, too, and has more fields. */
function addressOf({ owner, timestamp, id }: t.Address): object {
  return wire.fieldsOf({ owner, timestamp, id });
}
