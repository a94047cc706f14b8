"""A training library of plain functions, with tensor parallelism or FSDP2. Its cases install it."""
