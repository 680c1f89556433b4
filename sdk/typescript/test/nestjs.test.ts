/** Apart from the other files, because `@Transactional()` has one client for the whole process. */

import "./databases/nest.js";
