// A watch. It reads an event only once all earlier changes were taken, and an event never has a part of a version. So
// whenever a connection breaks, the marks are exactly where the next one has to begin.

import type { Codec } from "./codecs.js";
import { invalid, refuseOthers, TimeTierError } from "./errors.js";
import { eventsOf, type ServerEvent } from "./events.js";
import type { Transport } from "./transport.js";
import type { Change, Mark, Name, WatchOptions } from "./types.js";
import { backOff, throwIfAborted } from "./waiting.js";
import * as wire from "./wire.js";

/** The mark of a reader who has nothing: the watch begins with a `restart`, and the timeline's items. */
export const RESTART = "0@none";

/** The changes of some timelines, each once, in the order of its timeline. Leaving a `for await` closes it. */
export class Watch<V> implements AsyncIterableIterator<Change<V>> {
  private readonly transport: Transport;
  private readonly path: string;
  private readonly codec: Codec<V>;
  private readonly owners: readonly Name[];
  private readonly options: WatchOptions;
  private readonly marksByOwner = new Map<string, Mark | undefined>(); // by the owner's bytes in hex
  private readonly closing = new AbortController();
  private readonly changes = this.follow();
  private events: AsyncGenerator<ServerEvent, void> | undefined;
  private cluster = "";
  private hangUp = () => {}; // ends the connection, also while it is being made

  /** Use `Table.watch`. */
  static async open<V>(transport: Transport, path: string, codec: Codec<V>, owners: Name[], options: WatchOptions) {
    const watch = new Watch(transport, path, codec, owners, options);
    throwIfAborted(options.signal);
    options.signal?.addEventListener("abort", watch.close);
    const attempt = () =>
      watch.connect().catch((error: unknown) => {
        if (!watch.closing.signal.aborted && transport.mayRetry(error)) options.onStatus?.(error);
        throw error;
      });
    try {
      await transport.retry(attempt, watch.closing.signal);
    } catch (error) {
      watch.close();
      throw error;
    }
    return watch;
  }

  private constructor(transport: Transport, path: string, codec: Codec<V>, owners: Name[], options: WatchOptions) {
    const { after, restartLimit, onStatus, signal, ...others } = options;
    refuseOthers(others);
    const marks: (Mark | undefined)[] = Array.isArray(after) ? after : owners.map(() => after);
    if (marks.length !== owners.length) throw invalid("after: pass one mark, or one for each owner");
    owners.map(wire.hexOf).forEach((owner, at) => {
      if (this.marksByOwner.has(owner) && this.marksByOwner.get(owner) !== marks[at])
        throw invalid("after: an owner has two marks");
      this.marksByOwner.set(owner, marks[at]);
    });
    this.transport = transport;
    this.path = path;
    this.codec = codec;
    this.owners = owners;
    this.options = { restartLimit, onStatus, signal };
  }

  /** For each owner, in their order: the mark after its last change with `isLast`. Pass them as `after` to resume. */
  get marks(): string[] {
    return this.owners.map((owner) => String(this.marksByOwner.get(wire.hexOf(owner))));
  }

  /** End the watch and its connection. A loop that waits for a change ends without an error. */
  readonly close = (): void => {
    this.options.signal?.removeEventListener("abort", this.close);
    this.closing.abort(this.options.signal?.reason);
    this.disconnect();
  };

  next(): Promise<IteratorResult<Change<V>, void>> {
    return this.changes.next();
  }

  return(): Promise<IteratorResult<Change<V>, void>> {
    this.close();
    return this.changes.return();
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  private async *follow(): AsyncGenerator<Change<V>, void> {
    try {
      for (;;) {
        for (const found of await this.nextChanges()) {
          this.throwIfClosed();
          const change = wire.changeOf(found, this.codec);
          if (change.isLast) this.marksByOwner.set(wire.hexOf(change.owner), `${change.version}@${this.cluster}`);
          else if (change.kind === "restart") this.marksByOwner.set(wire.hexOf(change.owner), RESTART);
          yield change;
        }
      }
    } catch (error) {
      if (!this.closing.signal.aborted || this.options.signal?.aborted) throw error;
    } finally {
      this.close();
    }
  }

  /** Once the watch has begun, an outage of any length only means waiting. */
  private async nextChanges(): Promise<wire.Change[]> {
    for (let failures = 0; ; failures++) {
      try {
        if (!this.events) {
          await this.connect();
          failures = 0;
        }
        return await this.nextEvent<wire.Change[]>("");
      } catch (error) {
        this.throwIfClosed();
        if (!this.transport.mayRetry(error)) throw error;
        this.options.onStatus?.(error);
        await backOff(failures, error.retryAfterMs, this.closing.signal);
      }
    }
  }

  private async connect(): Promise<void> {
    const owners = this.owners.map((owner) => ({
      ...wire.fieldsOf({ owner }),
      after: this.marksByOwner.get(wire.hexOf(owner)),
    }));
    const body = JSON.stringify({ owners, restart_limit: this.options.restartLimit });
    this.throwIfClosed();
    const connection = new AbortController();
    const forget = this.transport.tokens.onEnd(() => connection.abort());
    this.hangUp = () => (forget(), connection.abort());
    this.events = eventsOf(this.stream(body, connection.signal));
    // With the gateway's marks, an owner that has had no change yet resumes where it began.
    const start = await this.nextEvent<wire.Start>("start");
    for (const one of start.owners) this.marksByOwner.set(wire.hexOf(wire.nameIn(one, "owner")), one.after);
    this.cluster = start.cluster;
    this.options.onStatus?.(null);
  }

  private async *stream(body: string, signal: AbortSignal): AsyncGenerator<string, void> {
    try {
      const reply = await this.transport.send({ method: "POST", path: this.path, body, signal });
      signal.addEventListener("abort", reply.close);
      try {
        if (!reply.isStream) throw invalid("a watch needs a fetch whose responses have a `body` stream");
        for await (const piece of reply.text()) {
          throwIfAborted(signal);
          yield piece;
        }
      } finally {
        reply.close();
      }
    } catch (error) {
      this.throwIfClosed();
      throw signal.aborted ? new TimeTierError("unavailable", "the token is being renewed") : error;
    }
  }

  private throwIfClosed(): void {
    throwIfAborted(this.options.signal);
    throwIfAborted(this.closing.signal);
  }

  /** Return the data of the next event with this name. After an error there is no connection. */
  private async nextEvent<T>(name: string): Promise<T> {
    try {
      for (;;) {
        const event = (await this.events?.next())?.value;
        if (!event) throw new TimeTierError("unavailable", "the stream of changes has ended");
        if (event.name === "problem") throw wire.errorOf(JSON.parse(event.data));
        if (event.name === name) return JSON.parse(event.data);
      }
    } catch (error) {
      this.disconnect();
      throw error;
    }
  }

  private disconnect(): void {
    this.hangUp();
    void this.events?.return().catch(() => {});
    this.events = undefined;
  }
}
