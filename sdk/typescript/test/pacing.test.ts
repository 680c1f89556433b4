/** The size of the window, with a clock that only the test moves. tests/scenarios has the clients under overload. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Pacer, type Turn } from "#internal/rpc/pacing.js";

test("the window opens, shrinks, grows and ends", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const pacer = new Pacer();
  const fill = async (): Promise<Turn[]> => {
    const turns = await Promise.all(Array.from({ length: 1000 }, () => pacer.enter(["seats"], 0)));
    return turns.filter((turn) => turn !== undefined);
  };
  let turns = await fill();
  assert.equal(turns.length, 1000);
  for (const [refusals, slots] of [[1, 127], [500, 32]] as const) {
    for (let count = 0; count < refusals; count++) pacer.recordOverload(turns[0]!);
    now += 250;
    turns = await fill();
    assert.equal(turns.length, slots);
  }

  const waiting = Array.from({ length: 16 }, () => pacer.enter(["seats"], 60_000));
  pacer.leave(turns[0]!, false);
  // One slot passes from each call to the next.
  for (const turn of waiting) pacer.leave((await turn)!, true);
  now += 250;
  assert.equal((await fill()).length, 33);
  now += 10_000;
  assert.equal((await fill()).length, 1000);
});
