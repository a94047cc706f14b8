"""Quick process tests of the commands and of the README's transcripts."""
