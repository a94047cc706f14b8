"""The version of this project."""

VERSION = "0.10.0"
