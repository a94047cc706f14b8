"""The version of this project."""

VERSION = "0.12.3"
