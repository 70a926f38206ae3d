// A client of TimeTier's HTTP gateway. Read types.ts first, then table.ts, transport.ts and watch.ts.

export { bytes, json, text, type Codec } from "./codecs.js";
export type { Download } from "./download.js";
export { TimeTierError, type ErrorCode } from "./errors.js";
export { fromJSON } from "./plain.js";
export { connect, type Store } from "./store.js";
export type { Table } from "./table.js";
export type * from "./types.js";
export { RESTART, type Watch } from "./watch.js";
export { keyOf } from "./wire.js";
