/** The program of the thread for holds. */

import { parentPort, workerData } from "node:worker_threads";
import { type Credentials, HoldSender, type Targets } from "./hold-sender.js";

const sender = new HoldSender(workerData as Credentials);
parentPort?.on("message", (targets: Targets) => sender.update(targets)).postMessage("ready");
