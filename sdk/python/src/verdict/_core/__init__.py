"""Values and the logger."""
