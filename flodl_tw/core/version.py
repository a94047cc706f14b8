"""The version of this project."""

VERSION = "0.4.0"
