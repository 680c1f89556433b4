"""What participants record, and how requests reach them."""
