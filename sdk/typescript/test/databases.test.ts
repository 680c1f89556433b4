/** The suites that share one PostgreSQL server, one MariaDB server and one node. */

import "./databases/stacks.js";
import "./databases/branches.js";
import "./databases/awaiting.js";
import "./databases/resources.js";
import "./databases/xa.js";
import "./databases/events.js";
import "./databases/defaults.js";
import "./databases/tables.js";
import "./databases/sagas.js";
import "./databases/messages.js";
import "./databases/readme.js";
