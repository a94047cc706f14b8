"""The version of this project."""

VERSION = "0.9.0"
