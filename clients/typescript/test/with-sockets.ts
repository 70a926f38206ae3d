import "./in-browsers.js";
import "./requests.js";
import "./retries.js";
