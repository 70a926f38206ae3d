// Tests against a real store, which starts in about a second. `timetier` must be on the PATH.
//
//     (cd ../../clients/typescript && npm ci && npm run build)
//     npm ci && npm test

export default { test: { globalSetup: "./start-store.js", testTimeout: 60_000 } };
