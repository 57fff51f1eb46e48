"""A gRPC service that quotes the price of an item."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health, health_pb2_grpc
from pricing_pb2 import QuoteReply, QuoteRequest
from pricing_pb2_grpc import PricingServicer, add_PricingServicer_to_server

CENTS = {"tea": 450, "teapot": 2900}


class Pricing(PricingServicer):
    def Quote(self, request: QuoteRequest, context: grpc.ServicerContext) -> QuoteReply:
        if request.item not in CENTS:
            context.abort(grpc.StatusCode.NOT_FOUND, "no such item")
        return QuoteReply(cents=CENTS[request.item])


server = grpc.server(ThreadPoolExecutor(8))
add_PricingServicer_to_server(Pricing(), server)
health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
server.add_insecure_port(f"0.0.0.0:{os.environ['PORT']}")
server.start()
signal.signal(signal.SIGTERM, lambda *_: server.stop(grace=5))
server.wait_for_termination()
