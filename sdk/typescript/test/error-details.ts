/** The errors of mock nodes. */

import * as grpc from "@grpc/grpc-js";

/** An error with an ErrorDetail: its code, its leader_address, and whether it is frozen. */
export function errorWith(status: grpc.status, code: number, leader = "", { frozen = false } = {}): Partial<grpc.ServiceError> {
  const field = (number: number, data: Buffer) => Buffer.concat([Buffer.from([(number << 3) | 2, data.length]), data]);
  const detail = Buffer.concat([Buffer.from([1 << 3, code]), field(3, Buffer.from(leader)), Buffer.from([5 << 3, Number(frozen)])]);
  const any = [field(1, Buffer.from("type.googleapis.com/verdict.v1.ErrorDetail")), field(2, detail)];
  const metadata = new grpc.Metadata();
  metadata.set("grpc-status-details-bin", field(3, Buffer.concat(any)));
  return { code: status, details: "the test says so", metadata };
}
