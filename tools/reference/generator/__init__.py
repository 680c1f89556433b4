"""Generates the pages of the reference. A page has a module, and a TOML file for the text that the code lacks.

Whatever cannot be read, or has no text, raises `SourceError`. So a page is never incomplete without an error.
"""
