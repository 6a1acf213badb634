"""An OpenTelemetry collector that prints each received span and metric as one line of JSON.

collector.py PORT SERVICES [CERTIFICATE KEY CA]

SERVICES is "traces", "metrics" or "traces,metrics". With the three files, the collector uses TLS
and requires a client certificate signed by the given CA.
"""

import asyncio
import json
import ssl
import sys

from google.protobuf.json_format import MessageToDict
from grpclib.const import Cardinality, Handler
from grpclib.server import Server
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as metrics
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as traces


def attributes(owner):
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in owner.attributes}


def emit(what, resource, item, **more):
    shown = MessageToDict(item, always_print_fields_with_no_presence=True)
    line = {"what": what, "resource": attributes(resource), **shown, **more}
    print(json.dumps(line), flush=True)


def emit_spans(request):
    for of_resource in request.resource_spans:
        for of_scope in of_resource.scope_spans:
            for span in of_scope.spans:
                emit(
                    "span",
                    of_resource.resource,
                    span,
                    attributes=attributes(span),
                    traceId=span.trace_id.hex(),
                    spanId=span.span_id.hex(),
                    parentSpanId=span.parent_span_id.hex(),
                    links=[[link.trace_id.hex(), link.span_id.hex()] for link in span.links],
                )


def emit_metrics(request):
    for of_resource in request.resource_metrics:
        for of_scope in of_resource.scope_metrics:
            for metric in of_scope.metrics:
                emit("metric", of_resource.resource, metric)


def handler(request_type, response_type, emit_all):
    async def export(stream):
        request = await stream.recv_message()
        sent = request.SerializeToString(deterministic=True)
        request.DiscardUnknownFields()
        known = request.SerializeToString(deterministic=True)
        assert sent == known, "the request has unknown fields"
        print(json.dumps({"what": "headers", **stream.metadata}), flush=True)
        emit_all(request)
        await stream.send_message(response_type())

    return Handler(export, Cardinality.UNARY_UNARY, request_type, response_type)


class Service:
    def __init__(self, name, *of):
        self.path = f"/opentelemetry.proto.collector.{name}/Export"
        self.handler = handler(*of)

    def __mapping__(self):
        return {self.path: self.handler}


SERVICES = {
    "traces": Service(
        "trace.v1.TraceService",
        traces.ExportTraceServiceRequest,
        traces.ExportTraceServiceResponse,
        emit_spans,
    ),
    "metrics": Service(
        "metrics.v1.MetricsService",
        metrics.ExportMetricsServiceRequest,
        metrics.ExportMetricsServiceResponse,
        emit_metrics,
    ),
}


async def main(port, services, *files):
    context = None
    if files:
        certificate, key, ca = files
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
        context.load_cert_chain(certificate, key)
        context.verify_mode = ssl.CERT_REQUIRED
        context.set_alpn_protocols(["h2"])
    server = Server([SERVICES[name] for name in services.split(",")])
    await server.start("127.0.0.1", int(port), ssl=context)
    await server.wait_closed()


asyncio.run(main(*sys.argv[1:]))
