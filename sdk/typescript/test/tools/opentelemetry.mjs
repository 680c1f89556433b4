/** Preloads OpenTelemetry. It prints each span, and exports nothing. */

import { context, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { registerInstrumentations } from "@opentelemetry/instrumentation";
import { GrpcInstrumentation } from "@opentelemetry/instrumentation-grpc";
import { MySQL2Instrumentation } from "@opentelemetry/instrumentation-mysql2";
import { PgInstrumentation } from "@opentelemetry/instrumentation-pg";
import { TracerProvider } from "@opentelemetry/sdk-trace";

const printer = { onStart() {}, onEnd: (span) => console.log(span.instrumentationScope.name, span.name, JSON.stringify(span.attributes)) };
context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
trace.setGlobalTracerProvider(new TracerProvider({ spanProcessors: [printer] }));
registerInstrumentations({ instrumentations: [new GrpcInstrumentation(), new MySQL2Instrumentation(), new PgInstrumentation()] });
