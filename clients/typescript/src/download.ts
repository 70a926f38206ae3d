// The value of an item as a raw body. A download that breaks goes on where it was, and never mixes two values.

import { joined } from "./bytes.js";
import { invalid, TimeTierError } from "./errors.js";
import type { Reply, Transport } from "./transport.js";
import type { ByteRange } from "./types.js";

/** The gateway's raw route can't be used: a proxy removes its headers, or `fetch` gives only text. */
export const noRawRoute = new WeakSet<object>();

/** The bytes of a value, or of a range of it. Read them once, in one of the ways, or `close` it. */
export class Download implements AsyncIterable<Uint8Array> {
  /** The item's timestamp. Null if a proxy hides it. */
  readonly timestamp: bigint | null;
  readonly version: number;
  readonly writtenUs: number;
  /** Of the whole value, in bytes. Null if a proxy hides it. */
  readonly size: number | null;
  private isUsed = false;
  private isClosed = false;

  /** Use `Table.download`. */
  static async open(transport: Transport, path: string, range: ByteRange, signal?: AbortSignal) {
    const { start = 0, end = Infinity } = range;
    if (!Number.isSafeInteger(start) || start < 0 || !(Number.isSafeInteger(end) || end === Infinity) || end <= start) {
      throw invalid(`start=${start}, end=${end}: pass whole numbers of bytes, with 0 <= start < end`);
    }
    const request = (from: number) => {
      const headers = from || end < Infinity ? { Range: `bytes=${from}-${end < Infinity ? end - 1 : ""}` } : undefined;
      return transport.send({ method: "GET", path, headers, signal }).catch((error: unknown) => {
        if (error instanceof TimeTierError && error.code === "no_item") return null;
        throw error;
      });
    };
    const reply = await transport.retry(() => request(start), signal);
    if (reply && !(reply.pieces && reply.headers.get("Item-Version") && reply.headers.get("Item-Written-Us"))) {
      reply.close();
      const error = invalid("a download needs a fetch that gives bytes, and a proxy that passes the headers Item-*");
      noRawRoute.add(error);
      throw error;
    }
    return reply && new Download(transport, request, reply, start, end, signal);
  }

  private constructor(
    private readonly transport: Transport,
    private readonly request: (from: number) => Promise<Reply | null>,
    private reply: Reply,
    private at: number,
    private readonly end: number,
    private readonly signal?: AbortSignal,
  ) {
    const { headers } = reply;
    const timestamp = headers.get("Item-Timestamp");
    this.timestamp = timestamp === null ? null : BigInt(timestamp);
    this.version = Number(headers.get("Item-Version"));
    this.writtenUs = Number(headers.get("Item-Written-Us"));
    const plainLength = headers.get("Content-Encoding") ? null : headers.get("Content-Length");
    const size = reply.status === 206 ? headers.get("Content-Range")?.split("/")[1] : plainLength;
    this.size = size ? Number(size) : null;
  }

  /** Throws "version_conflict" if the item is replaced or deleted before all of it has come. */
  async *[Symbol.asyncIterator](): AsyncGenerator<Uint8Array, void> {
    if (this.isUsed) throw invalid("a download can be read only once");
    this.isUsed = true;
    let pieces: AsyncIterator<Uint8Array> | undefined = this.piecesOf(this.reply);
    const next = async () => {
      try {
        return await (pieces ??= this.piecesOf(await this.resume())).next();
      } catch (error) {
        pieces = undefined;
        throw error;
      }
    };
    try {
      // Each piece has its own retries, so a download that makes progress never runs out of them.
      for (let step; !(step = await this.transport.retry(next, this.signal)).done;) yield step.value;
    } finally {
      this.close();
    }
  }

  async bytes(): Promise<Uint8Array<ArrayBuffer>> {
    const pieces: Uint8Array[] = [];
    for await (const piece of this) pieces.push(piece);
    return joined(pieces);
  }

  async arrayBuffer(): Promise<ArrayBuffer> {
    return (await this.bytes()).buffer;
  }

  async blob(type = ""): Promise<Blob> {
    return new Blob([await this.bytes()], { type });
  }

  stream(): ReadableStream<Uint8Array> {
    const pieces = this[Symbol.asyncIterator]();
    return new ReadableStream({
      async pull(output) {
        const step = await pieces.next();
        if (step.done) output.close();
        else output.enqueue(step.value);
      },
      cancel: () => this.close(),
    });
  }

  close(): void {
    this.isClosed = true;
    this.reply.close();
  }

  private async resume(): Promise<Reply> {
    if (this.isClosed) throw invalid("the download is closed");
    const reply = await this.request(this.at);
    if (Number(reply?.headers.get("Item-Version")) === this.version) return (this.reply = reply!);
    reply?.close();
    throw new TimeTierError("version_conflict", "the item was replaced or deleted during the download");
  }

  private async *piecesOf(reply: Reply): AsyncGenerator<Uint8Array, void> {
    const end = Math.min(this.end, this.size ?? Infinity);
    let offset = reply.status === 206 ? this.at : 0; // a proxy may ignore the range
    for await (const piece of reply.pieces!) {
      const wanted = piece.subarray(Math.max(0, this.at - offset), Math.max(0, end - offset));
      offset += piece.length;
      this.at += wanted.length;
      if (wanted.length) yield wanted;
      if (offset > end) return;
    }
    if (this.isClosed) throw invalid("the download is closed");
    if (this.size !== null && this.at < end) throw new TimeTierError("unavailable", "the download was cut off");
  }
}
