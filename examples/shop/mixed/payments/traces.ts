/** Exports a span for each request, if OTEL_EXPORTER_OTLP_ENDPOINT is set. */

import { propagation, ROOT_CONTEXT, SpanKind, trace } from '@opentelemetry/api';
import type { RequestHandler } from 'express';

async function exportTraces() {
  const { OTLPTraceExporter } = await import('@opentelemetry/exporter-trace-otlp-grpc');
  const { detectResources, envDetector } = await import('@opentelemetry/resources');
  const { BatchSpanProcessor, NodeTracerProvider } = await import('@opentelemetry/sdk-trace-node');
  const provider = new NodeTracerProvider({
    resource: detectResources({ detectors: [envDetector] }),
    spanProcessors: [new BatchSpanProcessor(new OTLPTraceExporter())],
  });
  provider.register();
  return provider;
}

const provider = process.env.OTEL_EXPORTER_OTLP_ENDPOINT ? await exportTraces() : undefined;

export const stopTraces = () => provider?.shutdown();

export const traced: RequestHandler = ({ method, path, headers }, response, next) => {
  const parent = propagation.extract(ROOT_CONTEXT, headers);
  const span = trace.getTracer('shop').startSpan(`${method} ${path}`, { kind: SpanKind.SERVER }, parent);
  response.once('close', () => span.end());
  next();
};
