"""The version of this project."""

VERSION = "0.3.0"
