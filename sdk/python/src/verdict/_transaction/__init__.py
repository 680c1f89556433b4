"""Transactions, and their branches in the application's sessions."""
