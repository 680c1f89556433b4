/** Messages in the form in which the relay publishes them. */

import { randomUUID } from "node:crypto";
import { Event } from "verdict-client";

export function messageOf(key: string, version?: number | bigint, data = "{}", timeMs = Date.now()) {
  const headers = {
    "verdict-id": randomUUID(), "verdict-topic": "booked", "verdict-key": key, "verdict-time": String(timeMs * 1000),
    "verdict-source": randomUUID(), "verdict-position": "1", "verdict-xid": "0190a3c2-7b1e-7000-8a4f-2d9c6e5b7f10",
    ...(version !== undefined && { "verdict-version": String(version) }), trace: "ü ? $1",
  };
  return { headers, data };
}

export function eventOf(...parts: Parameters<typeof messageOf>): Event {
  const { headers, data } = messageOf(...parts);
  return Event.read(headers, data);
}
