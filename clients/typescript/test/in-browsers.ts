// The tests that need no module of Node.

import "./attachments.js";
import "./calls.js";
import "./watch.js";
export { runAll } from "./runner.js";
