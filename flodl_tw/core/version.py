"""The version of this project."""

VERSION = "0.6.0"
