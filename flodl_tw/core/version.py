"""The version of this project."""

VERSION = "0.13.0"
