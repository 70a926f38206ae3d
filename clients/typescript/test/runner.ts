// The list of tests, and assertions. No framework runs unchanged in all the runtimes that the client is tested in.

export interface Context {
  after(cleanUp: () => void): void;
}

export const tests = new Map<string, () => Promise<void>>();

export function test(name: string, body: (context: Context) => Promise<void>): void {
  tests.set(name, async () => {
    const cleanUps: (() => void)[] = [];
    await body({ after: (cleanUp) => cleanUps.unshift(cleanUp) }).finally(() => cleanUps.forEach((one) => one()));
  });
}

/** Run all tests, and return the failures. */
export async function runAll(): Promise<string[]> {
  const failures: string[] = [];
  for (const [name, run] of tests) {
    let timer;
    const late = new Promise((_, reject) => (timer = setTimeout(() => reject(new Error("no end")), 120_000)));
    await Promise.race([run(), late]).catch((error) => failures.push(`${name}: ${error}\n${error.stack}`));
    clearTimeout(timer);
  }
  console.log(`${tests.size - failures.length} of ${tests.size} tests passed`);
  return failures;
}

/** Return a text that is the same for equal data, also if their classes come from different realms. */
function described(value: unknown): string {
  const kind = Object.prototype.toString.call(value);
  if (typeof value !== "object" || value === null || kind === "[object Date]")
    return `${kind} ${JSON.stringify(`${value}`)}`;
  if (ArrayBuffer.isView(value)) return `${kind} ${value}`;
  const fields = Object.entries(value).map(([name, one]) => `${name}: ${described(one)}`);
  return `${kind} {${fields.sort().join(", ")}}`;
}

function deepEqual(found: unknown, expected: unknown, what = ""): void {
  const [one, other] = [found, expected].map(described);
  if (one !== other) throw new Error(`${what}\nfound:    ${one?.slice(0, 2000)}\nexpected: ${other?.slice(0, 2000)}`);
}

export const assert = {
  deepEqual,
  equal: deepEqual,
  match: (text: string, pattern: RegExp) => deepEqual(pattern.test(text), true, `${text} against ${pattern}`),
  async rejects(work: Promise<unknown> | (() => Promise<unknown>), fields: object, what = ""): Promise<void> {
    const error = await (typeof work === "function" ? work() : work).then(
      () => Promise.reject(new Error(`no error: ${what}`)),
      (error) => error,
    );
    for (const [name, expected] of Object.entries(fields)) {
      if (expected instanceof RegExp) assert.match(error[name], expected);
      else deepEqual(error[name], expected, `${name} of ${error} ${what}`);
    }
  },
};
