// The gateway under test, and helpers that need no module of Node.

import { connect, type Change } from "timetier";

export const { TIMETIER_URL: url = "", TIMETIER_TOKEN: token = "" } = process.env;
export const store = connect(url, { token });
export const table = store.table("t");

export async function all<T>(source: AsyncIterable<T>): Promise<T[]> {
  const found: T[] = [];
  for await (const one of source) found.push(one);
  return found;
}

export async function take<T>(source: AsyncIterator<T>, count: number): Promise<T[]> {
  const found: T[] = [];
  while (found.length < count) {
    const step = await source.next();
    if (step.done) throw new Error("it has ended");
    found.push(step.value);
  }
  return found;
}

export async function until(condition: () => unknown): Promise<void> {
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 5));
}

export const valuesOf = <V>(items: ({ value: V } | null)[]) => items.map((item) => item && item.value);
export const brief = (changes: Change<string>[]) => changes.map((one) => (one.kind === "put" ? one.value : one.kind));
