/** Preloads OpenTelemetry. It prints each span, and exports nothing. */

import { registerInstrumentations } from "@opentelemetry/instrumentation";
import { GrpcInstrumentation } from "@opentelemetry/instrumentation-grpc";
import { MySQL2Instrumentation } from "@opentelemetry/instrumentation-mysql2";
import { PgInstrumentation } from "@opentelemetry/instrumentation-pg";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";

const printer = { onStart() {}, onEnd: (span) => console.log(span.instrumentationScope.name, span.name, JSON.stringify(span.attributes)) };
new NodeTracerProvider({ spanProcessors: [printer] }).register();
registerInstrumentations({ instrumentations: [new GrpcInstrumentation(), new MySQL2Instrumentation(), new PgInstrumentation()] });
