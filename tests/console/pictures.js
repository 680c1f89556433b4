// Makes the pictures of the console in docs/images.

import { mkdirSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, openBrowser } from "./cluster.js";

const FOLDER = "../../docs/images";

const [cluster, browser] = await Promise.all([new Cluster().start(), openBrowser()]);
let isBooking = true;
// At a changing rate, so that the curves show something.
async function book() {
  for (let seat = 1; isBooking; seat++) {
    await cluster.commit({ seats: `bus 42, seat ${seat}`, wallet: `passenger ${seat}, 30.00` });
    await sleep(60 + 50 * Math.sin(seat / 20));
  }
}
const bookings = book();
try {
  await sleep(20_000);
  cluster.museum.isLost = true;
  const waiting = await cluster.commit({ seats: "bus 43, seat 1", wallet: "alice, 30.00", museum: "two tickets" });
  await sleep(10_000);

  mkdirSync(FOLDER, { recursive: true });
  const tab = await browser.newPage({ baseURL: cluster.console, viewport: { width: 1120, height: 660 } });
  const transaction = `/transactions/${waiting.xid}`;
  for (const [name, address] of [
    ["overview", "/"], ["transaction", transaction], ["decision", `${transaction}/resolve?branch=3&ended=ROLLED_BACK`],
  ]) {
    await tab.goto(address);
    await tab.screenshot({ path: `${FOLDER}/${name}.png` });
  }
} finally {
  isBooking = false;
  await bookings;
  await browser.close();
  await cluster.stop();
}
