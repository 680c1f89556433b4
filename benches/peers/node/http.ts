/** JSON over connections that stay open. `fetch` would cost the peers more processor time. */

import http from "node:http";

const agent = new http.Agent({ keepAlive: true });

export function readBody(message: http.IncomingMessage): Promise<string> {
  return new Promise((resolve, reject) => {
    let body = "";
    message.setEncoding("utf8").on("data", (chunk: string) => (body += chunk));
    message.on("end", () => resolve(body)).on("error", reject);
  });
}

/** Throws unless the status is 200 or 201. */
export async function post(url: URL, request: unknown): Promise<unknown> {
  const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
    const options = { method: "POST", agent, headers: { "content-type": "application/json" } };
    http.request(url, options, resolve).on("error", reject).end(JSON.stringify(request));
  });
  const body = await readBody(response);
  if (response.statusCode !== 200 && response.statusCode !== 201) throw new Error(`${url}: ${response.statusCode} ${body}`);
  return JSON.parse(body);
}
