/** Calls between services, and databases that join. tests/services has the scenarios that all languages share. */

import "./databases/joining.js";
import "./databases/services.js";
