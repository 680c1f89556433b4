/** Whether traffic to an address stays on this machine. No name is resolved: its answer could change. */

import { BlockList, isIP } from "node:net";

const LOOPBACK = new BlockList();
LOOPBACK.addSubnet("127.0.0.0", 8);
LOOPBACK.addAddress("::1", "ipv6");

/** For an address as gRPC takes it. */
export function isLocal(address: string): boolean {
  if (address.startsWith("unix:")) return true;
  return address.replace(/^(dns:(\/\/\/)?|ipv[46]:)/, "").split(",").every((each) => {
    const host = each.trim().replace(/:\d+$/, "").replace(/^\[(.*)\]$/, "$1");
    if (!isIP(host)) return host.toLowerCase() === "localhost";
    return LOOPBACK.check(host, isIP(host) === 4 ? "ipv4" : "ipv6");
  });
}
