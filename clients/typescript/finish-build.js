// What the package needs besides the compiler's output.

import { copyFileSync, existsSync, writeFileSync } from "node:fs";

writeFileSync("dist/cjs/package.json", '{ "type": "commonjs" }\n'); // for `require`, and so for Jest's defaults
if (existsSync("../../LICENSE")) copyFileSync("../../LICENSE", "dist/LICENSE");
