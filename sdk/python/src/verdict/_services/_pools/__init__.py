"""Engines and pools that join the current transaction at their first use."""
