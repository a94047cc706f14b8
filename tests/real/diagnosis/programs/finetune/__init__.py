"""A project that subclasses Hugging Face's Trainer."""
