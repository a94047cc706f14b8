"""The version of this project."""

VERSION = "0.5.0"
