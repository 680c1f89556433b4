"""Calls to the cluster."""
