// The entry point: tables, and tokens for end users.

import { text, type Codec } from "./codecs.js";
import { invalid, refuseOthers } from "./errors.js";
import { Table } from "./table.js";
import { Transport } from "./transport.js";
import type {
  Address,
  CallOptions,
  ConnectOptions,
  Erasure,
  ItemsByTable,
  Link,
  LinkOptions,
  Name,
  TokenOptions,
} from "./types.js";
import { fieldsOf, ownersOf } from "./wire.js";

const MAX_OPENED = 10_000; // the latest names of tables, which an erasure takes for no typos

/** Return the store behind a gateway's URL, which may be relative in a browser. It sends nothing yet. */
export function connect(url: string | URL, options: ConnectOptions): Store {
  return new Store(new Transport(url, options));
}

export class Store {
  private readonly transport: Transport;
  private readonly opened = new Set<string>();

  /** Use `connect`. */
  constructor(transport: Transport) {
    this.transport = transport;
  }

  /** Return a table, whose values are strings unless a codec is given. */
  table(name: string): Table<string>;
  table<V>(name: string, codec: Codec<V>): Table<V>;
  table(name: string, codec: Codec<unknown> = text): Table<unknown> {
    this.opened.delete(name);
    if (this.opened.add(name).size > MAX_OPENED) this.opened.delete(this.opened.values().next().value!);
    return new Table(this.transport, name, codec);
  }

  /**
   * Forget the token, as after a change of user: the next call asks the token function, and so do open watches. Writes
   * that have begun keep their token.
   */
  renewToken(): void {
    this.transport.tokens = this.transport.tokens.end();
  }

  /** Return the cluster's id. `${version}@${id}` is a mark, from which a watch in any other cluster restarts. */
  async clusterId({ signal }: CallOptions = {}): Promise<string> {
    return (await this.transport.call<{ cluster_id: string }>("GET", "/token", { signal })).cluster_id;
  }

  /** Return the names of the token's tables that are configured or have data, sorted. */
  async tableNames({ signal }: CallOptions = {}): Promise<string[]> {
    return (await this.transport.call<{ names: string[] }>("GET", "/table-names", { signal })).names;
  }

  /**
   * Delete an owner in all tables, and keep it out of restores and consumer groups. The token must be for all tables.
   * Returns how many items each of the owner's tables had, null where they could not be counted. Repeating it is safe.
   * An owner that is all digits needs `tables`, which may be "all": user 42 and room 42 are the same owner.
   */
  eraseOwner(owner: Name, options?: CallOptions & { tables?: "all" | undefined }): Promise<ItemsByTable>;
  /**
   * Erase an owner from these `tables` only, which are all that the token needs. Returns their counts as `items`, and
   * as `kept` those of the token's other tables in which the owner still has items.
   */
  eraseOwner(owner: Name, options: CallOptions & { tables: readonly string[] }): Promise<Erasure>;
  async eraseOwner(owner: Name, options: CallOptions & { tables?: readonly string[] | "all" | undefined } = {}) {
    const { signal, tables, ...others } = options;
    if (Array.isArray(options)) throw invalid("pass the tables as an option: { tables: [...] }");
    refuseOthers(others); // with a misspelt option, it would erase from all tables
    if (tables !== undefined && tables !== "all" && !(Array.isArray(tables) && tables.length)) {
      throw invalid('tables: pass an array of one or more names, or "all"');
    }
    const table = tables === "all" ? undefined : tables;
    // In a header, which gateways of earlier releases ignore: they would refuse a parameter that they don't know.
    const opened = table?.filter((name) => this.opened.has(name)).map(encodeURIComponent);
    const prefer = tables === "all" ? "all-tables" : opened && `opened="${opened.join(" ")}"`;
    const query = { signal, owner, table };
    const { items, kept } = await this.transport.write<Erasure>("DELETE", "/owners/-", query, undefined, prefer);
    return tables && tables !== "all" ? { items, kept } : items;
  }

  /** Return a narrow, short-lived token for one user. This store's own token needs the right to issue. */
  async issueToken(subject: string, { signal, ...rights }: TokenOptions): Promise<{ token: string; expires: Date }> {
    const body = fieldsOf({ ...rights, subject, owners: "owners" in rights ? ownersOf(rights.owners) : undefined });
    const found = await this.transport.call<{ token: string; expires: number }>("POST", "/tokens", { signal }, body);
    return { token: found.token, expires: new Date(1000 * found.expires) };
  }

  /** Return a short-lived link that gives anybody an item's value. This store's token needs to issue and to read. */
  async issueLink(table: string, { owner, timestamp, id }: Address, options: LinkOptions = {}): Promise<Link> {
    const { signal, ...fields } = options;
    const body = fieldsOf({ ...fields, table, owner, timestamp, id });
    const found = await this.transport.call<{ path: string; expires: number }>("POST", "/links", { signal }, body);
    return { url: this.transport.url + found.path, path: found.path, expires: new Date(1000 * found.expires) };
  }

  /** End all tokens that this store's token has issued to a user so far. */
  async revokeSubject(subject: string, options?: CallOptions): Promise<void> {
    await this.transport.write("POST", "/tokens/-/revoke", { ...options }, { subject });
  }
}
