"""Databases, and the interface to their drivers."""
