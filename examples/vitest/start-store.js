// Runs `timetier dev` with an empty store, for all tests.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";

export default async function ({ provide }) {
  const dev = spawn("timetier", ["dev", "--port=0", "--json"], { stdio: ["ignore", "pipe", "inherit"] });
  const ended = once(dev, "exit");
  const failed = ended.then(([status]) => Promise.reject(new Error(`timetier dev has ended with status ${status}`)));
  const [line] = await Promise.race([once(createInterface(dev.stdout), "line"), failed]);
  const { url, token } = JSON.parse(line);
  provide("gateway", { url, token });
  return async () => {
    dev.kill();
    await ended;
  };
}
