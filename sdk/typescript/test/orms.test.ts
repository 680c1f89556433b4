/** Apart from databases.test.ts, because the time limit applies to a whole file. */

import "./databases/orms.js";
import "./databases/retrying.js";
import "./databases/procedures.js";
import "./databases/migrations.js";
import "./databases/commonjs.js";
