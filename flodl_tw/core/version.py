"""The version of this project."""

VERSION = "0.7.0"
