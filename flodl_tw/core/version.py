"""The version of this project."""

VERSION = "0.11.0"
