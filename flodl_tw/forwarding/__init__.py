"""Proxies connections from the controller's port to upstream servers (backends), chosen by protocol (channel).

Half-close, resets and backpressure propagate in both directions. If no backend accepts, the client is reset. With
``--control``, each host also starts flodl's relay process, through which its ranks connect.
"""
