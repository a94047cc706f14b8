"""Proxies connections from the controller's port to upstream servers (backends), chosen by protocol (channel)."""
