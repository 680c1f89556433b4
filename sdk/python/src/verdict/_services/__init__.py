"""Adapters of HTTP and gRPC for calls between services."""
