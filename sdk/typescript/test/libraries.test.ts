/** The package beside other libraries and tools. These suites share their servers. */

import "./databases/versions.js";
import "./databases/streams.js";
import "./databases/tools.js";
