// The tests need a gateway, which `pytest tests/test_typescript_client.py` starts for them.

import "./with-sockets.js";
import { runAll } from "./runner.js";

const failures = await runAll();
for (const failure of failures) console.error(failure);
process.exitCode = failures.length;
