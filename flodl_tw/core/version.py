"""The version of this project."""

VERSION = "0.8.0"
