// The tests need a gateway, which `pytest tests/test_typescript_client.py` starts for them.

import "./calls.js";
import "./retries.js";
import "./watch.js";
